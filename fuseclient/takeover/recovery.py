"""Rebuilds the open files, written data and locks of earlier workers, before the successor serves the volume.

Recovery only reads records, or changes them as a serving worker does. So it may die at any point, too (invariant T5).
"""

from __future__ import annotations

import asyncio
import errno
from typing import TYPE_CHECKING

from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.client.files.open_files import OpenFile
from keelfs.client.session.events import DORMANT, EXPIRED
from keelfs.client.session.meta_client import MetaClient
from keelfs.fuseclient.takeover.client import WorkerSession
from keelfs.fuseclient.takeover.records import VolumeRecords
from keelfs.fuseclient.takeover.writes import RecordedWrite, RecordedWrites
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from keelfs.client.filesystem import FileSystem

_log = get_logger(__name__)


async def recover(records: VolumeRecords, worker: WorkerSession, files: FileSystem, released: set[tuple[int, int]]) -> None:
    """Restore the earlier workers' open files and unstored writes. The session may end at any `await`, and the records then
    drop what is lost, so read them anew after each. `released`: the inodes and handles that the kernel closes meanwhile."""
    meta = worker.meta
    # The earlier workers' changes come first: the attributes below must include them, and later writes go on top of them.
    await asyncio.gather(*(answer for _, answer in worker.inherited), return_exceptions=True)
    if (drained := meta.drained()) is not None:
        await drained
    await asyncio.gather(*(_cancel_wait(records, meta, seq) for seq in list(records.waits)))
    asked = {ino: meta.read(pb.Request(getattr=pb.GetAttr(ino=ino))) for ino in records.inherited_inodes}
    await asyncio.gather(*asked.values(), return_exceptions=True)
    _lose(records, {ino: error for ino, answer in asked.items() if (error := answer.exception()) is not None})
    opened = _open(records, worker, files, {ino: one.result().attr for ino, one in asked.items() if one.exception() is None})
    for file in opened:
        try:
            await _write_again(records.writes, file)
        except FsError as error:
            _lose(records, {file.ino: error})
            file.losses += 1
    records.writes.inherited.clear()
    if worker.session.was_dormant and worker.session.id == worker.inherited_id:
        files.reset(DORMANT)
    else:
        for file in [one for one in opened if one.ino in records.conditions]:
            files.reopening.rescue(file)
    for ino in records.conditions.keys() - {file.ino for file in opened}:
        worker.session.make_unconditional(ino)
    locking = {(key.ino, fh) for key, fh in records.inherited_locks if fh in records.locks.get(key, ())}
    for ino, fh in locking | released:
        if fh not in records.handles:  # closed, but not released yet
            files.locks.release(ino, fh)
    for file in opened:
        files.table.closed(file)


async def _cancel_wait(records: VolumeRecords, meta: MetaClient, seq: int) -> None:
    """Cancel an inherited wait for a lock. The kernel asks again, and gets the lock at once if it was granted meanwhile."""
    try:
        await meta.change(pb.Request(cancel_lock=pb.CancelLock(seq=seq)))
    except FsError as error:
        _log.debug("a wait for a lock ended with its session", why=str(error))
    records.waited(seq)


def _open(records: VolumeRecords, worker: WorkerSession, files: FileSystem, attrs: dict[int, bytes]) -> list[OpenFile]:
    handles: dict[int, set[int]] = {ino: set() for ino in attrs}
    for fh, handle in records.handles.items():
        handles[handle.ino].add(fh)
    for key, locked in records.locks.items():
        handles.get(key.ino, set()).update(locked)
    opened = [files.table.adopt(files.cache.learn(raw, files.cache.attrs.tick), handles[ino]) for ino, raw in attrs.items()]
    for key, fh in records.inherited_locks:
        files.locks.adopt(key, fh)
    if worker.session.id != worker.inherited_id:  # these files were not open yet when the session ended
        files.reset(EXPIRED)
    return opened


async def _write_again(writes: RecordedWrites, file: OpenFile) -> None:
    left = writes.inherited.get(file.ino)
    while left is not None and (write := left.oldest()) is not None:
        if write.size and file.data.mixes(_offset(file, write), write.size, write.append):  # another mount has cut the file
            await file.data.flush()
            continue
        writes.replaying = write
        try:
            data = memoryview(writes.data(write))
            waiting = file.data.write(_offset(file, write), data, write.kill_priv, append=write.append)
            file.data.mtime_ns = write.mtime_ns
        finally:
            writes.replaying = None
        left.remove(write)
        file.killing |= write.kill_priv
        if waiting is not None:
            await waiting


def _offset(file: OpenFile, write: RecordedWrite) -> int:
    return file.data.append_at if write.append or not write.size else write.offset


def _lose(records: VolumeRecords, errors: dict[int, BaseException]) -> None:
    for ino, error in errors.items():
        if not (isinstance(error, FsError) and error.errno == errno.ENOENT):
            _log.error("an open file cannot be taken over; its unsaved data is lost", ino=ino, why=str(error))
            records.changes.note_loss()
    records.lose_writes(errors)
