"""Saves uncommitted writes in the takeover records.

A write's record is dropped once a commit that covers the write has been answered, or has been recorded under a lease.

A file's appends and its other writes are committed separately, each in the order of writing. So a commit covers either all
appends or all other writes up to some record, its *mark* (invariant T4). A successor replays the remaining writes.

The size of the records is limited. At half of the limit, a volume that is being written flushes all its files. At the limit,
the volume's writers wait for that flush, except for users with few records. Writers never wait for the flush of another volume,
because its servers may be unreachable.

On an encrypted volume, each worker encrypts the data with its own key. The records store that key, wrapped by a data key of the
volume.
"""

from __future__ import annotations

import asyncio
import errno
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sized
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from keelfs.base.errors import FsError
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.blocks.fair_shares import USER, HeldByUser
from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.requests import CURRENT, WRITTEN, RecordedRequests
from keelfs.fuseclient.takeover.slots import Section, SlotRecord
from keelfs.objects import cipher
from keelfs.protos import meta_pb2 as pb

BYTES_MAX: Final = 128 << 20
_EXTRA_BYTES: Final = 512  # overhead per record: the slot's header and padding, and the Python objects
_CONTEXT: Final = b"takeover records"
_NO_OFFSET: Final = -1  # the offset of a record that only sets the mtime


class RecordedWrite(NamedTuple):
    """A write that is not committed yet.

    `offset` is where this worker has put the data. For an append, it can differ between workers. `version` is the file's
    version as the mount knew it at the time.
    """

    order: int
    slot: int
    size: int
    offset: int
    unique: int
    mtime_ns: int
    version: int
    append: bool
    kill_priv: bool
    wrapped_key: bytes = b""
    user: int = 0


@dataclass(slots=True)
class WriteSpace:
    """The bytes that the writes of a mount's volumes take in the records."""

    attached: Sized  # the volumes other than the mounted one
    limit: int = BYTES_MAX
    used: int = 0
    by_user: HeldByUser = field(default_factory=HeldByUser)

    def add(self, user: int, size: int) -> None:
        self.used += size
        self.by_user.add(user, size)


class RecordedWrites:
    """The writes of a volume. `store` flushes all its files. `version_of` returns an open file's version, or 0."""

    def __init__(self, slots: Section, requests: RecordedRequests, space: WriteSpace) -> None:
        self.slots = slots
        self.store: Callable[[], Coroutine[None, None, object]] | None = None
        self.storing = BackgroundTasks()  # at most one call of `store`
        self.version_of: Callable[[int], int] = lambda ino: 0
        self.files: set[FileWrites] = set()  # the files that have recorded writes
        self.inherited: dict[int, FileWrites] = {}  # by inode: writes of earlier workers that are not replayed yet
        self.replaying: RecordedWrite | None = None
        #: By inode: the writes that are about to be committed, and the order of the last one that the commit covers.
        self.committing: dict[int, tuple[FileWrites, int]] = {}
        self._data_keys: list[bytes] = []
        self._cipher: cipher.Cipher | None = None
        self._wrapped_key = b""
        self._requests = requests
        self._space = space
        # Bytes recorded since `store` was last called. Without this count, data that cannot be stored would cause a flush on
        # every write.
        self._fresh_bytes = 0

    def load(self, record: SlotRecord) -> None:
        ino, offset, unique, mtime_ns, version, append, kill_priv = kinds.WRITE_HEAD.unpack_from(record.head)
        key = record.head[kinds.WRITE_HEAD.size :]
        size = len(self.slots.data(record.slot)) - (cipher.TAG_BYTES if key else 0)
        if ino not in self.inherited:
            self.inherited[ino] = self.file(ino)
        self.inherited[ino].add(
            RecordedWrite(record.order, record.slot, size, offset, unique, mtime_ns, version, append, kill_priv, key)
        )
        self._space.add(0, size + _EXTRA_BYTES)
        self._fresh_bytes += size + _EXTRA_BYTES
        if size:
            # The worker may have died before it answered this WRITE. If the kernel resends it, it must not be applied again.
            self._requests.expect(unique)
            self._requests.earlier[unique][WRITTEN] = pb.Response(bytes_done=size)

    def load_writer(self, record: SlotRecord) -> None:
        """Call this after all writes are loaded. A worker may have died between dropping those and their writers."""
        ino, uid = kinds.WRITER_HEAD.unpack(record.head)
        if ino not in self.inherited or self.inherited[ino].writers.setdefault(uid, record.slot) != record.slot:
            self.slots.drop(record.slot)

    def encrypt_with(self, data_keys: Iterable[bytes]) -> None:
        """Encrypt recorded writes with the newest of `data_keys` (oldest first). An unencrypted volume has no keys."""
        self._data_keys = list(data_keys)
        if self._data_keys:
            # The nonce is the record's order, which a successor may use again. So each worker needs a key of its own.
            key = cipher.new_key()
            self._cipher, self._wrapped_key = cipher.Cipher(key, _CONTEXT), cipher.wrap(self._data_keys[-1], key)

    def put(self, order: int, head: bytes, data: memoryview) -> int:
        """Add the record of a write, and return its slot."""
        wrapped_key, stored = self.encrypt(order, data)
        return self.slots.put(kinds.ENCRYPTED_WRITE if wrapped_key else kinds.WRITE, order, head + wrapped_key, stored)

    def encrypt(self, order: int, data: memoryview) -> tuple[bytes, bytes | memoryview]:
        """Return the wrapped key and the stored form of a record's data. An unencrypted volume has no key."""
        return (b"", data) if self._cipher is None else (self._wrapped_key, self._cipher.encrypt(order, data))

    def data(self, write: RecordedWrite) -> bytes:
        """The bytes of an inherited write. Raises FsError."""
        return self.decrypt(write.slot, write.order, write.wrapped_key)

    def decrypt(self, slot: int, order: int, wrapped_key: bytes) -> bytes:
        """Return the data of a record. Raises FsError."""
        stored = self.slots.data(slot)
        if not wrapped_key:
            return stored
        candidates = (cipher.unwrap(data_key, wrapped_key) for data_key in reversed(self._data_keys))
        key = next(filter(None, candidates), None)
        data = None if key is None else cipher.Cipher(key, _CONTEXT).decrypt(order, stored)
        if data is None:
            raise FsError(errno.EIO, "a write in the takeover records cannot be decrypted")
        return data

    def file(self, ino: int) -> FileWrites:
        return FileWrites(self, ino)

    def account_for(self, size: int) -> Awaitable[None] | None:
        """Account for a new record of `size` bytes, and start a flush if needed.

        Returns an awaitable if the writer must wait.
        """
        space = self._space
        space.add(USER.get(), size + _EXTRA_BYTES)
        self._fresh_bytes += size + _EXTRA_BYTES
        if self.storing.is_busy:
            is_over_limit = space.by_user.must_wait(USER.get(), space.used, space.limit)
            return _wait_for_flushes([*self.storing]) if size and is_over_limit else None
        # Flush if the records are half full, and this volume has written half of its share since its last flush. Each volume
        # has an equal share of the limit.
        if 2 * min(space.used, self._fresh_bytes * (1 + len(space.attached))) > space.limit and self.store is not None:
            self._fresh_bytes = 0
            self.storing.start(self.store())
        return None

    def drop(self, write: RecordedWrite) -> None:
        # If the WRITE is still unanswered, save its outcome first. Otherwise a successor would apply it again (invariant T3).
        if write.size and write.unique in self._requests.open:
            self._requests.keep(write.unique, WRITTEN, pb.Response(bytes_done=write.size).SerializeToString())
        self.slots.drop(write.slot)
        self._space.add(write.user, -write.size - _EXTRA_BYTES)


class FileWrites:
    """The recorded writes of one open file. Implements WriteLog (data/writer.py)."""

    __slots__ = ("_queues", "_volume_writes", "ino", "mark", "writers")

    def __init__(self, writes: RecordedWrites, ino: int) -> None:
        self.ino = ino
        self.mark = 0
        self.writers: dict[int, int] = {}  # the slots of their records, by uid
        self._volume_writes = writes
        self._queues: tuple[deque[RecordedWrite], deque[RecordedWrite]] = (deque(), deque())  # other writes, appends

    def wrote(self, offset: int, data: memoryview, mtime_ns: int, *, append: bool, kill_priv: bool) -> Awaitable[None] | None:
        writes = self._volume_writes
        if writes.replaying is not None:
            self.add(writes.replaying._replace(offset=offset))
            return None
        order = writes.slots.next_order()
        unique = CURRENT.get()
        version = writes.version_of(self.ino)
        head = kinds.WRITE_HEAD.pack(self.ino, offset, unique, mtime_ns, version, append, kill_priv)
        slot = writes.put(order, head, data)
        self.add(RecordedWrite(order, slot, len(data), offset, unique, mtime_ns, version, append, kill_priv, user=USER.get()))
        return writes.account_for(len(data))

    def written_by(self, writers: tuple[int, ...]) -> None:
        for uid in writers:
            if uid not in self.writers:
                slots = self._volume_writes.slots
                self.writers[uid] = slots.put(kinds.WRITER, slots.next_order(), kinds.WRITER_HEAD.pack(self.ino, uid))

    def dated(self, mtime_ns: int) -> None:
        replaying = self._volume_writes.replaying
        needs_record = any(self._queues) if replaying is None else not replaying.size
        if needs_record:
            # Record the mtime as an empty write. Queue it with the appends if there are any, because they are committed last,
            # and the last commit sets the mtime.
            self.wrote(_NO_OFFSET, memoryview(b""), mtime_ns, append=bool(self._queues[True]), kill_priv=False)

    def commits(self, mark: int, appended_end: int) -> None:
        if appended_end:
            mark = max((write.order for write in self._queues[True] if write.offset < appended_end and write.size), default=0)
        self._volume_writes.committing[self.ino] = (self, mark)

    def stored(self, mark: int) -> None:
        self._volume_writes.committing.pop(self.ino, None)
        # Under a lease, the writes were already dropped when the commit was recorded.
        if self in self._volume_writes.files:
            self.committed(mark, append=False)
            self.committed(mark, append=True)

    def add(self, write: RecordedWrite) -> None:
        self._queues[write.append].append(write)
        self.mark = write.order
        self._volume_writes.files.add(self)

    def committed(self, mark: int, *, append: bool) -> None:
        """Drop the appends, or the other writes, up to the order `mark`."""
        queue = self._queues[append]
        # Drop the oldest first. After a crash in between, replaying the newer writes does no harm, but replaying only an older
        # one would overwrite newer data.
        while queue and queue[0].order <= mark:
            self._volume_writes.drop(queue.popleft())
        if not any(self._queues):
            self._volume_writes.files.discard(self)
            while self.writers:
                self._volume_writes.slots.drop(self.writers.popitem()[1])

    def version(self) -> int:
        """The file's version at its last recorded write."""
        return max((queue[-1].version for queue in self._queues if queue), default=0)

    def oldest(self) -> RecordedWrite | None:
        return min((queue[0] for queue in self._queues if queue), default=None)

    def remove(self, oldest: RecordedWrite) -> None:
        """Remove the oldest write without dropping its record, which another FileWrites has taken over."""
        self._queues[oldest.append].popleft()
        self.committed(0, append=False)


async def _wait_for_flushes(flushes: list[asyncio.Future[object]]) -> None:
    """Wait for these flushes only.

    Waiting until no flush is running could take forever, because other writers keep starting new ones.
    """
    await asyncio.wait(flushes)
