"""A test whose requirements are not met is skipped and counted. In CI, it fails instead."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.kit.needs import NO_SKIPS
from tests.kit.repository import ROOT

TESTS = """
import pytest
from tests.kit.needs import require

@pytest.mark.needs("sh")
def test_met(): pass

@pytest.mark.needs("sh", "no-such-program")
def test_marked(): assert False

def test_in_the_kit(): require("no-such-program")

def test_pointless(): pytest.skip("does not apply")
"""


def run_tests(folder: Path, no_skips: str) -> subprocess.CompletedProcess[str]:
    (folder / "test_needs.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "tests.skips", "-o", "markers=needs", "--skips-to=skips"]
    env = os.environ | {NO_SKIPS: no_skips, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)


def test_skips_are_counted_by_reason(tmp_path: Path) -> None:
    process = run_tests(tmp_path, "")
    assert process.returncode == 0, process.stdout + process.stderr
    assert (tmp_path / "skips").read_text().splitlines() == [
        "Tests passed: 1. Tests skipped: 3.",
        "     2  needs the program no-such-program",
        "     1  does not apply",
    ]


def test_an_unmet_requirement_is_an_error_in_ci(tmp_path: Path) -> None:
    assert f"export {NO_SKIPS}=1" in (ROOT / ".ci/run").read_text()
    assert "1 failed, 1 passed, 1 skipped, 1 error" in run_tests(tmp_path, "1").stdout
