"""A pytest plugin that makes half of the real mounts like a pod's, and runs their tests as a colleague.

The seed, the test's file and the mount's name decide (docs/internals/testing.md). tests/pod_exceptions.py has the exceptions.
"""

from __future__ import annotations

import contextlib
import inspect
import os
from collections import Counter
from collections.abc import Generator, Iterator
from fnmatch import fnmatch
from typing import Final

import pytest

from jepsen import pods
from keelfs.base import libc
from tests.kit.needs import has
from tests.kit.real.pod_traits import CHOICE, Trait
from tests.pod_exceptions import EXCEPTIONS

#: A test that takes one of these works outside the mount, as an administrator.
_ROOTS_FIXTURES: Final = frozenset(("cluster", "home", "module_home", "tmp_path"))
_PR_SET_DUMPABLE: Final = 4
_totals: Final[Counter[str]] = Counter()


def _allowed(item: pytest.Item) -> Trait:
    allowed = Trait.ALL
    for traits, _, patterns in EXCEPTIONS:
        if any(fnmatch(item.nodeid, f"*{pattern}*") for pattern in patterns.split()):
            allowed &= ~traits
    return allowed


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    CHOICE.seed = f"{item.config.option.seed} {item.path.name}"
    CHOICE.allowed = _allowed(item) if item.nodeid.startswith(("tests/system", "tests/pairs")) else Trait.NONE


def is_for_colleague(test: pytest.Function) -> bool:
    """Return whether the colleague runs this test. The fixture `here` then shares its directory."""
    if "here" not in test.fixturenames or _ROOTS_FIXTURES & {*inspect.signature(test.function).parameters}:
        return False
    return Trait.COLLEAGUE in CHOICE.traits_of("mnt") and has("readable-clone")


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    if not is_for_colleague(pyfuncitem):
        return (yield)
    CHOICE.counts["tests as the colleague"] += 1
    print("this test runs as the colleague")
    with _as_colleague():
        return (yield)


@contextlib.contextmanager
def _as_colleague() -> Iterator[None]:
    groups = os.getgroups()
    pods.become_colleague()
    libc.call("prctl", _PR_SET_DUMPABLE, 1)  # or /proc/self would belong to root
    try:
        with pytest.MonkeyPatch.context() as environment:
            environment.setenv("HOME", "/nonexistent")
            yield
    finally:
        os.setresuid(0, 0, 0)
        os.setresgid(0, 0, 0)
        os.setgroups(groups)
        libc.call("prctl", _PR_SET_DUMPABLE, 1)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    report.pod_counts = dict(CHOICE.counts)
    CHOICE.counts.clear()
    if report.failed and CHOICE.allowed:
        advice = f"--seed={item.config.option.seed} chooses the same ones again; KEELFS_TEST_PODS=0 chooses none"
        report.sections.append(("mounts like a pod's", advice))
    return report


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    _totals.update(getattr(report, "pod_counts", {}))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if _totals:
        terminalreporter.write_line(", ".join(f"{what}: {count}" for what, count in _totals.most_common()))
