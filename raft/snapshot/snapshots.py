"""The snapshots of a node: created when a follower needs one, sent piece by piece, received and installed.

One directory, `snapshots`, holds the newest complete snapshot and at most one that is being received. Rules:
- Snapshots are made only on demand: trimming the log depends on the durable state, not on a snapshot.
- Worker threads make and verify files and replace the state. The node calls `newest`, `read`, `receive` and `write`, which do
  one small file operation each.
- An installation is first recorded in the journal (Journal.prepare_reset), so that a crash in the middle can be told from
  damage. After ValueError and OSError from the state machine the old state is in place; any other error stops the node, because
  it is unknown which state is there.

Not here: the file's format (snapshot_file.py), when to offer or to take a snapshot (node.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

from keelfs.raft.errors import ReplicationError, Stopped
from keelfs.raft.snapshot.snapshot_file import (
    IncomingSnapshot,
    SnapshotDamaged,
    SnapshotHeader,
    SnapshotReader,
    file_name,
    sweep,
    write,
)

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from keelfs.raft.api import StateMachine
    from keelfs.raft.consensus.membership import Membership
    from keelfs.raft.consensus.messages import SnapshotMeta
    from keelfs.raft.log.disk import Disk
    from keelfs.raft.log.identity import Identity

log = logging.getLogger(__name__)

DIRECTORY: Final = "snapshots"
SAVE_PREFIX: Final = "save-"  # prefix of the directories for `save`


class SnapshotOwner(Protocol):
    """What the replicator does for its snapshots."""

    async def place(self, index: int) -> tuple[int, Membership]:
        """The term of an applied entry, and the members in force there."""

    async def prepare(self, snapshot: SnapshotMeta, membership: Membership) -> None:
        """Record durably that the state is about to be replaced. Raises ValueError, ReplicationError."""

    async def cancel(self) -> None:
        """The state was not replaced. Raises ReplicationError."""

    def installed(self, snapshot: SnapshotMeta, membership: Membership, digest: bytes) -> None:
        """The snapshot has replaced the state."""

    def not_installed(self, reason: str) -> None:
        """The old state is still in place."""

    def broken(self, error: ReplicationError) -> None:
        """It is unknown which state is in place."""


class Snapshots:
    """Implements node.SnapshotPort."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        state: StateMachine,
        identity: Identity,
        name: str,
        owner: SnapshotOwner,
    ) -> None:
        """Raises OSError."""
        self._disk = disk
        self._directory = os.path.join(directory, DIRECTORY)
        self._state = state
        self._identity = identity
        self._name = name
        self._owner = owner
        self._newest: tuple[SnapshotMeta, str] | None = None
        self._incoming: tuple[SnapshotMeta, IncomingSnapshot] | None = None
        self._wanted = False
        self._closing = False
        self._numbers = itertools.count(1)
        self._tasks: set[asyncio.Task[None]] = set()
        disk.make_directory(self._directory)
        sweep(disk, self._directory, frozenset())
        for name in disk.list(self._directory):
            if name.startswith(SAVE_PREFIX):
                sweep(disk, os.path.join(self._directory, name), frozenset())

    # -- for the node --------------------------------------------------------------------------------------------------------

    def newest(self) -> SnapshotMeta | None:
        newest = self._newest
        return None if newest is None else newest[0]

    def want(self) -> None:
        if not self._wanted:
            self._wanted = True
            self._start(self._make())

    def read(self, snapshot: SnapshotMeta, offset: int, count: int) -> bytes:
        newest = self._newest
        if newest is None or newest[0] != snapshot:
            return b""
        try:
            fd = self._disk.open(newest[1])
            try:
                data = self._disk.read(fd, min(count, snapshot.size - offset), offset)
            finally:
                self._disk.close(fd)
        except OSError as error:
            log.warning("a snapshot cannot be read: %s", error)
            self._newest = None
            return b""
        if offset + len(data) >= snapshot.size:
            self._start(self._check_newest(*newest))
        return data

    def receive(self, snapshot: SnapshotMeta) -> int:
        if self._incoming is None or self._incoming[0] != snapshot:
            self._drop_incoming()
            self._incoming = (snapshot, IncomingSnapshot(self._disk, self._directory, snapshot))
        return self._incoming[1].offset

    def write(self, snapshot: SnapshotMeta, offset: int, data: bytes) -> int:
        if self._incoming is None or self._incoming[0] != snapshot:
            return self.receive(snapshot)
        return self._incoming[1].write(offset, data)

    def install(self, snapshot: SnapshotMeta) -> None:
        assert self._incoming is not None
        (_, incoming), self._incoming = self._incoming, None
        self._start(self._install(snapshot, incoming))

    def _drop_incoming(self) -> None:
        incoming, self._incoming = self._incoming, None
        if incoming is not None:
            incoming[1].close()

    # -- for the replicator --------------------------------------------------------------------------------------------------

    async def save(self) -> Path:
        """Write the current state to a file that the caller removes. Raises OSError, ReplicationError."""
        directory = os.path.join(self._directory, f"{SAVE_PREFIX}{next(self._numbers)}")
        self._disk.make_directory(directory)
        return Path((await self._write(directory))[1])

    async def close(self) -> None:
        """Cancel running work."""
        self._closing = True
        for task in tuple(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._drop_incoming()

    def _start(self, body: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(body)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _write(self, directory: str) -> tuple[SnapshotMeta, str]:
        capture = await self._state.capture()
        try:
            term, membership = await self._owner.place(capture.index)
            creator = f"node {self._name}"
            header = SnapshotHeader(
                self._identity.cluster_id, capture.index, term, membership, capture.digest, creator, time.time_ns()
            )
            path = os.path.join(directory, file_name(capture.index, term))
            snapshot = await asyncio.to_thread(write, self._disk, path, header, capture.chunks(), lambda: self._closing)
        finally:
            capture.close()
        return snapshot, path

    async def _make(self) -> None:
        try:
            meta, path = await self._write(self._directory)
            self._replace(meta, path)
            log.info("a snapshot of entry %d was made for a follower: %d bytes", meta.index, meta.size)
        except (OSError, ValueError, ReplicationError) as error:
            log.warning("no snapshot for a follower that needs one: %s", error)
        finally:
            self._wanted = False

    def _replace(self, meta: SnapshotMeta, path: str) -> None:
        old, self._newest = self._newest, (meta, path)
        if old is not None and old[1] != path:
            with contextlib.suppress(OSError):
                self._disk.remove(old[1])

    async def _check_newest(self, meta: SnapshotMeta, path: str) -> None:
        """A follower has received the whole file. Verify our copy, and remove it if it is damaged: it would fail every time."""
        try:
            await asyncio.to_thread(_check_file, self._disk, path, meta.checksum)
        except (OSError, SnapshotDamaged) as error:
            if self._newest == (meta, path):
                log.warning("a snapshot on the disk is damaged; another one is created: %s", error)
                self._newest = None
                with contextlib.suppress(OSError):
                    self._disk.remove(path)

    async def _install(self, snapshot: SnapshotMeta, incoming: IncomingSnapshot) -> None:
        owner = self._owner
        prepared = False
        try:
            path = await asyncio.to_thread(incoming.complete)
            with SnapshotReader(self._disk, path) as reader:
                header = reader.header
                self._check(path, snapshot, header)
                await owner.prepare(snapshot, header.membership)
                prepared = True
                await self._state.install(snapshot.index, header.digest, reader.chunks())
        except (OSError, ValueError, ReplicationError) as error:
            await self._give_up(incoming, str(error), prepared=prepared)
            return
        except Exception as error:
            log.exception("a snapshot could not be installed")
            owner.broken(Stopped(f"a snapshot could not be installed: {error!r}"))
            return
        self._replace(snapshot, path)
        owner.installed(snapshot, header.membership, header.digest)

    async def _give_up(self, incoming: IncomingSnapshot, reason: str, *, prepared: bool) -> None:
        with contextlib.suppress(OSError):
            incoming.discard()
        try:
            if prepared:
                await self._owner.cancel()
        except ReplicationError as error:
            self._owner.broken(error)
            return
        self._owner.not_installed(reason)

    def _check(self, path: str, snapshot: SnapshotMeta, header: SnapshotHeader) -> None:
        if (header.index, header.term, header.cluster_id) != (snapshot.index, snapshot.term, self._identity.cluster_id):
            raise SnapshotDamaged(path, 0, f"a snapshot of entry {header.index} of cluster {header.cluster_id} begins")


def _check_file(disk: Disk, path: str, checksum: bytes) -> None:
    """For a worker thread. Raises SnapshotDamaged, OSError."""
    with SnapshotReader(disk, path) as reader:
        if reader.verify() != checksum:
            raise SnapshotDamaged(path, 0, "another snapshot begins")
