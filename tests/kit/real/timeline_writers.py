"""Checks whom the backups name as the writers of their timelines."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

from keelfs.metaserver.backup.archive import Archive
from tests.kit.waiting import DEADLINE_S, wait_for


@contextlib.contextmanager
def replaced_writers(archive: Archive, groups: Sequence[int], within_s: float = DEADLINE_S) -> Iterator[None]:
    """Require that the cluster which starts in this context names a new writer in each Raft group's newest timeline, and leaves
    the former writers alone. No server may run when the context begins."""
    before = {
        (group, one): name for group in groups for one in archive.timelines(group) if (name := archive.writer(group, one))
    }
    assert {group for group, _ in before} == set(groups), f"the lost cluster has named only these writers: {before}"
    yield

    def are_new() -> bool:
        return all(archive.writer(group, archive.timelines(group)[-1]) not in ("", *before.values()) for group in groups)

    wait_for(are_new, "the new leaders to name themselves as the writers", within_s)
    assert {one: archive.writer(*one) for one in before} == before, "the new cluster writes a timeline of the lost one"
