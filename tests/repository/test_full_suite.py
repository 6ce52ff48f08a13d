"""The parts, reruns, rotation and time budgets of `make test-full`."""

from __future__ import annotations

import itertools
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from tests.kit.budget import Budget
from tests.kit.repository import ROOT
from tests.selection import Part, due_cases, part_key

CONFTEST = """
from tests import selection

def pytest_collection_modifyitems(config, items):
    selection.deselect(config, items)
"""
EXAMPLES = """
import os, pytest

IS_FIXED = os.path.exists("fixed")

@pytest.fixture
def resource():
    yield
    assert IS_FIXED

def test_good(): pass

def test_teardown(resource): pass

@pytest.mark.skipif(not IS_FIXED, reason="not yet")
def test_skipped(): pass

def test_random(budget):
    for seed in budget.seeds():
        if seed == 43:
            assert IS_FIXED
            return
"""


def run_part(folder: Path, *options: str) -> subprocess.CompletedProcess[str]:
    plugins = [f"-p{name}" for name in ("xdist.plugin", "pytest_timeout", "tests.selection", "tests.random_tests")]
    env = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", *plugins, "-otimeout=300", "-rp", "--full", "--part=1/1", *options]
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)


@pytest.mark.full
def test_a_rerun_repeats_failed_and_skipped_tests_with_the_same_seed(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_examples.py").write_text(EXAMPLES)
    assert "run the whole part first" in run_part(tmp_path, "--rerun").stderr

    first = run_part(tmp_path, "--seed=40", "-n1")
    assert first.returncode == pytest.ExitCode.TESTS_FAILED
    assert "--seed=43 test_examples.py::test_random" in first.stdout

    (tmp_path / "fixed").touch()
    second = run_part(tmp_path, "--rerun", "-n1")
    assert second.returncode == 0
    assert "seed: 40" in second.stdout
    assert re.findall(r"PASSED \S+::test_(\w+)", second.stdout) == ["teardown", "skipped", "random"]

    third = run_part(tmp_path, "--rerun")
    assert third.returncode == 0
    assert "nothing to rerun" in third.stdout


def test_each_test_group_is_in_exactly_one_part_of_the_suite() -> None:
    groups = [f"unit/test_{number}.py" for number in range(100)]
    parts = [list(filter(Part.parse(f"{number}/4").has, groups)) for number in range(1, 5)]
    assert all(parts)
    assert sorted(itertools.chain(*parts)) == sorted(groups)


@pytest.mark.parametrize(("count", "most"), [(1, 1), (3, 1), (8, 1), (100, 13)])
def test_rotation_runs_some_cases_daily_and_every_case_within_the_period(count: int, most: int) -> None:
    cases = [f"test[{number}]" for number in range(count)]
    days = [due_cases(cases, 8, day) for day in range(1003, 1011)]
    assert all(1 <= len(due) <= most for due in days)
    assert set(itertools.chain(*days)) == set(cases)


@pytest.mark.parametrize(("seconds", "seeds"), [(0, [7, 100]), (3, [7, 100, 101, 102])])
def test_a_test_budget_yields_regression_seeds_and_then_new_seeds_until_time_is_up(seconds: int, seeds: list[int]) -> None:
    assert list(Budget(seconds, 100, clock=itertools.count().__next__).seeds(7)) == seeds


def test_the_rotating_cases_of_a_test_are_in_the_same_part_of_the_suite() -> None:
    marks = {"rotating": pytest.mark.rotating(2)}
    cases = [
        SimpleNamespace(nodeid=f"tests/pairs/test_stages.py::{name}", name=name, get_closest_marker=marks.get)
        for name in ("test[a]", "test[b]")
    ]
    assert len(set(map(part_key, cases))) == 1


def test_the_nightly_workflow_runs_every_part() -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/nightly.yml").read_text())
    assert workflow["jobs"]["test-full"]["strategy"]["matrix"]["part"] == ["1/4", "2/4", "3/4", "4/4"]


def test_the_release_workflow_publishes_only_after_the_full_tests() -> None:
    jobs = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]
    assert "./.github/workflows/nightly.yml" in [jobs[name].get("uses") for name in jobs["release"]["needs"]]
    assert jobs["site"]["needs"] == "release"
