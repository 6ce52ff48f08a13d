"""Copies of a data directory on which a server starts."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

from keelfs.metaserver import copy_guard
from keelfs.metaserver.replica import start_record
from keelfs.objects.marks import Marks, Verdict
from keelfs.objects.object_store import ObjectStore
from keelfs.objects.ownership import OwnerId


def clone_disk(data: Path, target: Path) -> None:
    """Copy a data directory so that its server does not notice, as with a snapshot of the disk."""
    shutil.copytree(data, target, ignore=shutil.ignore_patterns(copy_guard.FILE_NAME, "admin"))  # "admin" holds sockets
    for path in target.rglob(start_record.FILE_NAME):  # a snapshot keeps the birth time
        record = copy_guard.read_stamped(path, path.stat().st_size)
        assert record is not None
        copy_guard.write_stamped(path, record.contents)


async def add_foreign_mark(store: ObjectStore, owner_id: OwnerId) -> None:
    """Record a position of the volume "vol" in its store, as a server on a clone of the disk would."""

    async def judge(positions: Sequence[bytes]) -> Verdict:
        return Verdict(bytes(range(16)), positions)

    await Marks(lambda: nullcontext(store), "vol", owner_id).check(judge)
