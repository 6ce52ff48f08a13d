"""A pytest plugin that gives each random test its time budget and its first seed (tests/kit/budget.py)."""

from __future__ import annotations

import shlex
from collections.abc import Generator
from typing import Final

import pytest

from tests.kit.budget import Budget

#: The seconds for each test case, in `make test` and in `make test-full`. The mark `budget` overrides them.
DEFAULTS: Final = {"quick_s": 0.5, "full_s": 20.0}

_BUDGET: Final = pytest.StashKey[Budget]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--budget", type=float, default=1.0, metavar="FACTOR", help="multiply the time of each random test")


def _seconds_of(item: pytest.Item) -> float:
    mark = item.get_closest_marker("budget")
    seconds = DEFAULTS | dict(mark.kwargs if mark else {})
    assert seconds.keys() == DEFAULTS.keys(), f"{item.nodeid}: the mark `budget` takes only {' and '.join(DEFAULTS)}"
    return seconds["full_s" if item.config.option.full else "quick_s"] * item.config.option.budget


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Add each budget to the test's time limit."""
    for item in items:
        if "budget" in getattr(item, "fixturenames", ()):
            mark = item.get_closest_marker("timeout")
            limit_s = float(mark.args[0] if mark else config.getini("timeout"))
            item.add_marker(pytest.mark.timeout(limit_s + _seconds_of(item)), append=False)


@pytest.fixture
def budget(request: pytest.FixtureRequest) -> Budget:
    request.node.stash[_BUDGET] = Budget(_seconds_of(request.node), request.config.option.seed)
    return request.node.stash[_BUDGET]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and _BUDGET in item.stash:
        option = item.config.option
        options = [*["--full"] * option.full, f"--budget={option.budget:g}", f"--seed={item.stash[_BUDGET].seed}"]
        report.sections.append(("to repeat this run", shlex.join([".ci/test", "-n0", *options, item.nodeid])))
    return report
