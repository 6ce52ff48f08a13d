"""A pytest plugin that applies the mark `needs` (tests/kit/needs.py), and counts the skipped tests by reason."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from tests.kit.needs import require


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--skips-to", metavar="FILE", help="write the summary of skipped tests there instead of printing it")


def pytest_runtest_setup(item: pytest.Item) -> None:
    for mark in item.iter_markers("needs"):
        require(*mark.args)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):  # a worker of xdist knows only its own tests
        return
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in terminalreporter.stats.get("skipped", ()))
    summary = f"Tests passed: {len(terminalreporter.stats.get('passed', ()))}. Tests skipped: {reasons.total()}.\n"
    summary += "".join(f"{count:6}  {reason}\n" for reason, count in reasons.most_common())
    if config.option.skips_to:
        Path(config.option.skips_to).write_text(summary)
    elif reasons:
        terminalreporter.write(summary)
