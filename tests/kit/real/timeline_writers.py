"""Checks which writers the backups record for their timelines."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

from keelfs.metaserver.backup.archive import Archive
from tests.kit.waiting import DEADLINE_S, wait_for


@contextlib.contextmanager
def replaced_writers(archive: Archive, groups: Sequence[int], within_s: float = DEADLINE_S) -> Iterator[None]:
    """Assert that a cluster started in this context records a new writer in each Raft group's newest timeline.

    The writers of the earlier timelines must not change. All servers must be stopped when the context begins.
    """
    before = {
        (group, timeline): name
        for group in groups
        for timeline in archive.timelines(group)
        if (name := archive.writer(group, timeline))
    }
    assert {group for group, _ in before} == set(groups), f"the lost cluster has named only these writers: {before}"
    yield

    def are_new() -> bool:
        return all(archive.writer(group, archive.timelines(group)[-1]) not in ("", *before.values()) for group in groups)

    wait_for(are_new, "the new leaders to name themselves as the writers", within_s)
    assert {group_and_timeline: archive.writer(*group_and_timeline) for group_and_timeline in before} == before, (
        "the new cluster writes a timeline of the lost one"
    )
