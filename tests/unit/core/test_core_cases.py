"""Golden scenarios: every file in cases/ is a script whose results are written under its commands.

`REWRITE_CASES=1 pytest tests/unit/core/test_core_cases.py` rewrites the files with the core's current results; review the diff
before you commit it. The first line of a file may be `settings {...}`.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.unit.core.core_script import Script

CASES = sorted((Path(__file__).parent / "cases").glob("*.txt"))
INDENT = "    "


def replay(text: str) -> str:
    """Run a scenario, and return its text with the core's actual results under the commands."""
    lines = [line.rstrip() for line in text.splitlines()]
    settings = "{}"
    if lines and lines[0].startswith("settings "):
        settings = lines[0].removeprefix("settings ")
    script = Script(settings)
    out: list[str] = []
    for line in lines:
        if line.startswith(INDENT):
            continue
        out.append(line)
        if line and not line.startswith(("# ", "settings ")):
            out.append(INDENT + script.run(line))
    return "\n".join(out) + "\n"


@pytest.mark.parametrize("case", CASES, ids=lambda path: path.stem)
def test_a_golden_scenario_gives_its_recorded_results(case: Path) -> None:
    text = case.read_text()
    actual = replay(text)
    if os.environ.get("REWRITE_CASES"):
        case.write_text(actual)
        text = actual
    assert actual.splitlines() == text.splitlines()
    assert "!!" not in actual, "an invariant is broken"


def test_golden_scenario_files_are_found() -> None:
    assert len(CASES) >= 8
