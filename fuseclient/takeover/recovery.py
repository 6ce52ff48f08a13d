"""Rebuilds the open files, written data and locks of earlier workers, before the successor serves the volume.

Recovery changes the records only in the ways that a serving worker does. So a worker may also die at any point during recovery
(invariant T5).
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
from keelfs.core.context import gone
from keelfs.fuseclient.takeover.client import WorkerSession
from keelfs.fuseclient.takeover.records import VolumeRecords
from keelfs.fuseclient.takeover.writes import RecordedWrite, RecordedWrites
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from keelfs.client.filesystem import FileSystem

_log = get_logger(__name__)


async def recover(records: VolumeRecords, worker: WorkerSession, files: FileSystem, released: set[tuple[int, int]]) -> None:
    """Restore the open files, unstored writes and locks of earlier workers.

    `released` collects the (inode, handle) pairs that the kernel closes in the meantime. The session may end at any `await`,
    which drops the records of lost writes and locks. So this function reads the records again after each `await`.
    """
    meta = worker.meta
    # The earlier workers' changes come first: the attributes below must include them, and later writes go on top of them.
    await asyncio.gather(*(answer for _, answer in worker.inherited), return_exceptions=True)
    if (drained := meta.drained()) is not None:
        await drained
    await asyncio.gather(*(_cancel_wait(records, meta, seq) for seq in list(records.waits)))
    getattrs = {ino: meta.read(pb.Request(getattr=pb.GetAttr(ino=ino))) for ino in records.inherited_inodes}
    await asyncio.gather(*getattrs.values(), return_exceptions=True)
    errors = {ino: error for ino, answer in getattrs.items() if (error := answer.exception()) is not None}
    _abandon_files(records, errors | {ino: gone(ino) for ino in errors if meta.held_inodes.is_lost(ino)})
    attrs = {ino: answer.result().attr for ino, answer in getattrs.items() if answer.exception() is None}
    open_files = _reopen_files(records, worker, files, attrs)
    for file in open_files:
        try:
            await _replay_writes(records.writes, file)
        except FsError as error:
            _abandon_files(records, {file.ino: error})
            file.losses += 1
    records.writes.inherited.clear()
    # If the session has expired, other mounts may have written these files. The replayed data must then be committed only if
    # there was no such write, and otherwise be set aside. In the first case below, this worker has woken the session. In the
    # second, an earlier worker has done so, and has listed the affected files in `records.conditions`.
    if worker.session.was_dormant and worker.session.id == worker.inherited_id:
        files.reset(DORMANT)
    else:
        for file in [file for file in open_files if file.ino in records.conditions]:
            files.reopening.rescue(file)
    for ino in records.conditions.keys() - {file.ino for file in open_files}:
        worker.session.make_unconditional(ino)
    lock_handles = {(key.ino, fh) for key, fh in records.inherited_locks if fh in records.locks.get(key, ())}
    for ino, fh in lock_handles | released:
        if fh not in records.handles:  # the kernel has already closed the handle, so nothing else would release its locks
            files.locks.release(ino, fh)
    for file in open_files:
        files.table.closed(file)


async def _cancel_wait(records: VolumeRecords, meta: MetaClient, seq: int) -> None:
    """Cancel an inherited wait for a lock. The kernel asks again, and gets the lock at once if it was granted meanwhile."""
    try:
        await meta.change(pb.Request(cancel_lock=pb.CancelLock(seq=seq)))
    except FsError as error:
        _log.debug("a wait for a lock ended with its session", why=str(error))
    records.waited(seq)


def _reopen_files(records: VolumeRecords, worker: WorkerSession, files: FileSystem, attrs: dict[int, bytes]) -> list[OpenFile]:
    """Add the inherited files to the file table, with their handles and locks. `attrs` has their encoded attributes."""
    handles: dict[int, dict[int, tuple[int, ...]]] = {ino: {} for ino in attrs}
    for key, lock_handles in records.locks.items():
        handles.get(key.ino, {}).update(dict.fromkeys(lock_handles, ()))
    for fh, handle in records.handles.items():
        handles[handle.ino][fh] = handle.writers
    open_files = [files.table.adopt(files.cache.learn(raw, files.cache.attrs.tick), handles[ino]) for ino, raw in attrs.items()]
    for key, fh in records.inherited_locks:
        files.locks.adopt(key, fh)
    # The inherited session ended before these files were in the table. They missed the reset at its end, so repeat it.
    if worker.session.id != worker.inherited_id:
        files.reset(EXPIRED)
    return open_files


async def _replay_writes(writes: RecordedWrites, file: OpenFile) -> None:
    """Put a file's inherited writes back into its buffer, oldest first."""
    inherited = writes.inherited.get(file.ino)
    while inherited is not None and (write := inherited.oldest()) is not None:
        if write.size and file.data.needs_flush_before(
            _offset(file, write), write.size, write.append
        ):  # this happens if another mount has truncated the file
            await file.data.flush()
            continue
        # With `replaying` set, the write keeps its existing record. With a second record, a crash now would apply it twice.
        writes.replaying = write
        try:
            data = memoryview(writes.data(write))
            waiting = file.data.write(
                _offset(file, write), data, write.kill_priv, append=write.append, writers=tuple(inherited.writers)
            )
            file.data.mtime_ns = write.mtime_ns
        finally:
            writes.replaying = None
        inherited.remove(write)
        file.clears_set_id |= write.kill_priv
        if waiting is not None:
            await waiting


def _offset(file: OpenFile, write: RecordedWrite) -> int:
    return file.data.append_at if write.append or not write.size else write.offset


def _abandon_files(records: VolumeRecords, errors: dict[int, BaseException]) -> None:
    """Drop the writes and handles of files that cannot be recovered. Report a loss unless the file no longer exists."""
    for ino, error in errors.items():
        if not (isinstance(error, FsError) and error.errno == errno.ENOENT):
            _log.error("an open file cannot be taken over; its unsaved data is lost", ino=ino, why=str(error))
            records.changes.note_loss()
    records.lose_writes(errors)
