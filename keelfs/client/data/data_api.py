"""The interface of the data path (keelfs/client/data/), as the file system uses it. It allows tests without an object store.

There is one FileData per open inode, whatever the number of its handles. It lives until `close`. All calls are made on the
event loop. The file system makes sure that `truncate` runs alone: it calls no write, flush or truncate of the same file in the
meantime. Reads, writes and flushes may otherwise overlap.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Protocol

from keelfs.base.buffers import Buffer
from keelfs.objects.slices import ChunkMap

if TYPE_CHECKING:
    from keelfs.client.attr import Attr
    from keelfs.client.data.append_call import Appender
    from keelfs.client.data.draft import DraftPiece


class FileData(Protocol):
    parent: int
    """The directory whose policy gives new data its storage class; 0 = none. It can be set before the first write."""

    mtime_ns: int
    """The mtime that the next commit sets: the time of the last write, unless a program has called utimens since. Never set it
    to 0, which would let the metadata service choose the time."""

    @property
    def size(self) -> int:
        """The file's size as this mount sees it, including unflushed writes. While it is in doubt, the last certain size."""

    @property
    def is_size_in_doubt(self) -> bool:
        """Whether the file has changed while the commit of an append is unanswered, so that it may or may not have the data."""

    def resolve_size(self) -> Awaitable[None]:
        """Bring `size` up to date with the attributes received so far. Sends one read, and does not wait for the commit."""

    @property
    def version(self) -> int:
        """The data_version of the committed data that reads return."""

    @property
    def first_map(self) -> ChunkMap | None:
        """The map of chunk 0 at `version`, if it is known."""

    @property
    def dirty(self) -> bool:
        """Whether written data is not committed yet, or an error of a background upload is not reported yet."""

    @property
    def dirty_bytes(self) -> int:
        """Number of bytes written but not committed."""

    @property
    def is_sparse(self) -> bool:
        """Whether the committed data may have holes."""

    @property
    def is_inline(self) -> bool:
        """Whether the dirty data is small enough to be stored inline, so that a flush takes one request."""

    @property
    def written_ns(self) -> int:
        """Time of this mount's last write; 0 = never."""

    @property
    def append_at(self) -> int:
        """The provisional offset for the next append. The commit places the data after anything that other mounts appended."""

    @property
    def has_overwrites(self) -> bool:
        """Whether any dirty data was not appended."""

    def needs_flush_before(self, offset: int, length: int, append: bool) -> bool:
        """Whether to flush before this write, so that appended and other data are not mixed."""

    def write(
        self,
        offset: int,
        data: memoryview,
        kill_priv: bool,
        *,
        append: bool = False,
        appender: Appender | None = None,
        writers: tuple[int, ...] = (),
    ) -> Awaitable[None] | None:
        """Write `data`, which is copied before this returns. Returns an awaitable if the writer must wait for buffer space.

        An append has an `appender` if its system call may continue. Flushes then wait for the end of that call.
        The commit of the data names the users in `writers`.
        """

    def end_call(self) -> None:
        """Record that no appending system call is half done. A request that locks the inode must call this before a flush."""

    def growth(self, offset: int, length: int) -> int | None:
        """Return how many bytes of a range have neither committed nor dirty data.

        Returns None if that is not known yet. In that case, call `locate` and try again.
        """

    async def locate(self, offset: int, length: int) -> None:
        """Find out which parts of a range hold data, in a sparse file."""

    def read(self, offset: int, size: int) -> Sequence[Buffer] | Awaitable[Sequence[Buffer]]:
        """Read `size` bytes, fewer only at the end of the file. Own writes are visible at once. Damaged data raises EIO."""

    def reaches_appends(self, end: int) -> bool:
        """Whether dirty appended data may belong before the offset `end`, so that a read must flush first."""

    def flush(self) -> Awaitable[Attr | None]:
        """Upload and commit all data that is dirty now, and return the attributes of the last commit.

        Raises FsError. If a background upload has failed, one flush reports that error.
        """

    def truncate(self, size: int) -> Awaitable[None]:
        """Drop buffered and cached data beyond `size`, wait for running uploads and commits, and set `self.size`.

        This does not notify the metadata service. The file system sends the SetAttr.
        """

    def refresh(self, attr: Attr) -> None:
        """Apply newer attributes. Drops the chunk maps if data_version is not that of this file's own last commit."""

    def prime(self, first: ChunkMap) -> None:
        """Cache the map of chunk 0. It must belong to the attributes that were last passed to `refresh` or `DataPath.file`."""

    def seek(self, offset: int, whence: int) -> int | Awaitable[int]:
        """Find the next data or hole exactly: allocated but unwritten space is a hole, as on ext4. Raises FsError(ENXIO)."""

    async def require_online(self, offset: int, length: int) -> None:
        """Read a sample of the range, and raise FsError if it is archived.

        Asking the servers is not enough. They might not know what is archived after a restore, or if a lifecycle rule of the
        bucket has archived the objects.
        """

    def relieve(self, offset: int) -> Awaitable[bool]:
        """Compact the chunk at `offset` after EFBIG, if it has too many extents. Returns whether to try again."""

    def unsaved(self) -> Iterator[DraftPiece]:
        """The dirty data, oldest first. Reading it takes no request to the metadata service."""

    def stop_commits(self) -> None:
        """Prevent all further commits of the dirty data, even by a running flush.

        Call this when the session has ended, because other mounts may have used the file since. The data stays readable until
        `close`, and every flush fails.
        """

    def discard(self) -> Awaitable[object]:
        """Wait for a running commit, then discard all dirty data. The caller must block writes meanwhile."""

    def close(self) -> Awaitable[None] | None:
        """Close the file, and discard data that is still dirty. Return None if there is nothing to wait for."""


class DataPath(Protocol):
    #: Called on the event loop after each commit, before the callers that wait for it continue. Arguments: the new attributes,
    #: and whether appended data was stored at another offset than this mount had assumed.
    on_commit: Callable[[Attr, bool], None] | None

    def file(self, attr: Attr) -> FileData:
        """The contents of the regular file with these attributes."""

    def cached_contents(self, first: ChunkMap, size: int) -> memoryview | None:
        """Return all `size` bytes of a clean file, if they are one extent in a cached block. `first` is the map of chunk 0."""

    async def store(self) -> int:
        """Flush all dirty data. Returns how many files failed."""

    def unsaved(self) -> tuple[int, int]:
        """Number of files with dirty data, and its size in bytes."""

    async def close(self) -> int:
        """Flush every file and stop. Returns the number of files whose data is lost."""
