"""Programs that follow the manual of 0.5.0 keep working: its examples run against this code, as in test_docs_examples.py.

Each command must end with the exit code that its page expects. What `keelfs` prints for people may change, so only the output
of other programs is compared. The blocks that need Kubernetes, Slurm or packages do not run. ecosystem/ runs those of fsspec.
"""

from __future__ import annotations

import json
import re
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.kit.examples.blocks import ROOT, Block, Step, blocks_in
from tests.kit.examples.comparison import ELISION
from tests.kit.examples.reader import REFRESH
from tests.kit.real.releases import FIRST, released_page
from tests.kit.real.zygote import zygote
from tests.system.docs_machine import TIMEOUT_S, follow_first_guides, follow_page, follow_policies

pytestmark = [pytest.mark.full, pytest.mark.needs("fuse", "history"), pytest.mark.timeout(TIMEOUT_S + 30)]

POLICIES = "docs/guides/policies.md"


class UpgradeStep(NamedTuple):
    """A break, and the change of the page that follows the changelog's instruction. `old` is a regular expression."""

    page: str
    old: str
    new: str
    instruction: str


CHANGES = "docs/reference/changelog.md"
UPGRADE_STEPS = (
    UpgradeStep(CHANGES, r'"position": "\S+", ', "", "Read the changelog's `cursor`"),
    UpgradeStep(
        CHANGES,
        r"--after 0 > seen(.*\n.*\n)\$ cat seen.*\n(?:2027.*\n)+",
        r"""--after 0 --json > seen\1$ cat seen | grep -o '"op": "[a-z_]*"'\n"""
        + "".join(f'"op": "{op}"\n' for op in ("mkdir", "create", "commit_slices", "rename")),
        "Use `--json` in scripts that read `keelfs watch`",
    ),
)


def git(*words: str) -> str:
    """Return the output, which is empty in a checkout without history."""
    return subprocess.run(["git", "-C", ROOT, *words], capture_output=True, text=True, check=False).stdout


PAGES = [line.partition(":")[2] for line in git("grep", "-l", "^```console$", FIRST, "--", "README.md", "docs").splitlines()]


def released_blocks(page: str, place: str = "") -> list[Block]:
    text = released_page(page)
    for step in UPGRADE_STEPS:
        if step.page == page:
            text, count = re.subn(step.old, step.new, text)
            assert count, step
    return [replace(block, steps=tuple(map(as_promised, block.steps))) for block in blocks_in(text, page, place)]


def as_promised(step: Step) -> Step:
    """Reduce what a step must print to what is promised. promtool counts our alerts, to which a release may add."""
    if "--json" in step.command and len(step.shown) == 1 and step.shown[0].startswith("{"):  # JSON gains keys at any time
        keys = [f'"{key}":' for key in json.loads(step.shown[0])]
        return replace(step, shown=(ELISION,), varies="", prints="".join(f"(?=.*{key})" for key in keys))
    if re.search(r"\b(keelfs|promtool check) ", step.command) and "--json" not in step.command:
        return replace(step, shown=(ELISION,), varies="", prints="")
    return step


@pytest.fixture(autouse=True)
def _never_rewrite_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(REFRESH, raising=False)


def test_all_pages_are_found_and_each_break_is_in_the_changelog() -> None:
    assert len(PAGES) == 43
    changelog = (ROOT / "CHANGELOG.md").read_text().partition("\n## 0.5.0")[0]
    assert [step for step in UPGRADE_STEPS if step.instruction not in changelog] == []


@pytest.mark.parametrize("page", [page for page in PAGES if page != POLICIES])
def test_the_examples_of_a_released_page_work(page: str, tmp_path: Path) -> None:
    follow_page(released_blocks(page), tmp_path, zygote().run_script)


def test_the_released_policies_clean_up(tmp_path: Path) -> None:
    follow_policies(released_blocks(POLICIES), tmp_path)


def test_the_first_released_guides_work_one_after_another(tmp_path: Path) -> None:
    follow_first_guides(released_blocks, tmp_path)
