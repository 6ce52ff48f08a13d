"""The programs in the fsspec guide of 0.5.0 keep working. They get their own volume, because today's use the same paths."""

from __future__ import annotations

import pytest

from tests.kit.examples.blocks import blocks_in
from tests.kit.examples.reader import REFRESH
from tests.kit.real.releases import released_page

PAGE = "docs/guides/fsspec.md"


@pytest.mark.parametrize("kind", ["run", "ecosystem"])
def test_the_released_examples_work_after_the_upgrade_step_for_python(team, monkeypatch, kind):
    monkeypatch.delenv(REFRESH, raising=False)
    forking = 'persistent_workers=True, multiprocessing_context="fork")'
    team.follow_guide(blocks_in(released_page(PAGE).replace("persistent_workers=True)", forking), PAGE, kind))
