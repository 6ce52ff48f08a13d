"""The examples in README.md and docs/ work as written.

All ```console blocks of a page run in order in one shell, and must print what the page shows. docs/internals/testing.md
explains how to write one.

The shell has its own namespaces, so that its ports, processes and mounts do not collide with those of other tests. It has the
host name `laptop`, the directory /home/alice, and the addresses 10.0.0.1 to 10.0.0.4 for the machines of the guides.
https://s3.example.org is replaced by a local S3 server without buckets.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.kit.examples.blocks import blocks_of, pages_with
from tests.kit.examples.reader import REFRESH
from tests.kit.real.zygote import zygote
from tests.system.docs_machine import TIMEOUT_S, follow_first_guides, follow_page, follow_policies

_POLICIES = "docs/concepts/policies.md"


def marks_of(page: str) -> list[pytest.MarkDecorator]:
    """Return the marks of a page's test: `make test` runs only the README, and `make test-full` all pages."""
    marks = {"docs/": pytest.mark.full, "docs/concepts/leases.md": pytest.mark.leases}
    return [pytest.mark.examples(page=page), *(mark for prefix, mark in marks.items() if page.startswith(prefix))]


@pytest.mark.needs("fuse")
@pytest.mark.timeout(TIMEOUT_S + 30)
@pytest.mark.parametrize(
    "page", [pytest.param(page, marks=marks_of(page)) for page in pages_with("```console") if page != _POLICIES]
)
def test_the_examples_of_each_page_print_the_documented_output(page: str, tmp_path: Path) -> None:
    follow_page(blocks_of(page), tmp_path, zygote().run_script)


@pytest.mark.full
@pytest.mark.needs("fuse")
@pytest.mark.timeout(TIMEOUT_S + 30)
@pytest.mark.examples(page=_POLICIES)
def test_the_policies_in_the_guide_clean_up_over_a_simulated_month(tmp_path: Path) -> None:
    follow_policies(blocks_of(_POLICIES), tmp_path)


@pytest.mark.full
@pytest.mark.needs("fuse")
@pytest.mark.timeout(TIMEOUT_S + 30)
def test_the_first_guides_work_one_after_another(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One machine acts as all hosts. Only tests/packages, which has real ssh and systemd, may rewrite these pages."""
    monkeypatch.delenv(REFRESH, raising=False)
    follow_first_guides(blocks_of, tmp_path)
