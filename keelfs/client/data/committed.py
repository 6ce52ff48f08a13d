"""The committed contents of a file, as this mount knows them: their size, and the cached chunk maps of one version.

Attributes with an older data_version are ignored. After a local truncation (`cut`), the sizes in answers to commits and reads
are ignored too, because they would undo the truncation. The file system ends this state by calling `refresh` after it has sent
the truncation to the metadata service, even if that request failed.

A map is valid until the contents are known to have changed. To keep this mount's own writes visible, a commit calls `drop` in
the same step in which it removes the dirty extents. Answers to earlier requests are then discarded.

While the commit of an append is unanswered, its bytes are still dirty, but a newer size may already include them. Sizes cannot
tell, because other mounts append and truncate too. So such a size is *in doubt* until the commit is answered, or until a node
has said whether its state has the commit's result (`resolve_doubt`).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keelfs.base.bounded import BoundedMap
from keelfs.client.attr import Attr, data_bytes_of
from keelfs.client.session.slice_service import MetaSliceService, committed_bytes
from keelfs.objects.slices import CHUNK_BYTES, ChunkMap
from keelfs.protos import meta_pb2 as pb

CHUNKS_MAX: Final = 64  # per request
_CHUNKS_AT_ONCE: Final = 8
_MAPS_MAX: Final = 4096
HOLE: Final = ChunkMap((), {})


@dataclass(slots=True)
class _Append:
    """An unanswered commit of appended data. `version` and `size` are the newest that are known not to include it."""

    request: pb.Request
    version: int
    size: int
    is_applied: bool = False  # CommittedData.size includes it


class CommittedData:
    """The size and the chunk maps of a file's committed data. `is_sparse` is true if the file may have holes."""

    def __init__(self, ino: int, service: MetaSliceService, version: int = 0, size: int = 0, allocated: int = 0) -> None:
        self.version = version
        self.size = size
        self.is_sparse = allocated < size
        self._ino = ino
        self._service = service
        self._allocated = allocated
        self._primable = True
        self._resizing = False  # truncated here, but the metadata service was not informed yet
        self._maps: BoundedMap[int, ChunkMap] = BoundedMap(_MAPS_MAX)
        self._epoch = 0
        self._append: _Append | None = None

    def _track_append(self) -> _Append | None:
        """Return the file's unanswered append. Call this before the size changes, so that the size without it is kept."""
        request = self._service.unanswered_appends.get(self._ino)
        if request is None:
            self._append = None
        elif self._append is None or self._append.request is not request:
            self._append = _Append(request, self.version, self.size)
        return self._append

    @property
    def unanswered_bytes(self) -> int:
        """The length of the unanswered append, or 0."""
        append = self._track_append()
        return 0 if append is None else committed_bytes(append.request)

    @property
    def size_with_append(self) -> int:
        """The size including the unanswered append. While `size` is in doubt, this is based on the last certain size."""
        append = self._track_append()
        return self.size if append is None or append.is_applied else append.size + self.unanswered_bytes

    @property
    def is_in_doubt(self) -> bool:
        """Whether it is unknown if `size` includes the unanswered append."""
        append = self._track_append()
        return append is not None and not append.is_applied and (append.version, append.size) != (self.version, self.size)

    async def resolve_doubt(self) -> None:
        """Find out whether `size`, or a newer one, includes the unanswered append. This does not wait for the commit."""
        append = self._track_append()
        if append is None:
            return
        if not (append.request.seq or append.request.at_ns):  # it still waits for a lease or for the journal
            append.version, append.size = self.version, self.size
            return
        attr, is_applied = await self._service.ask_about(append.request)
        if self._track_append() is not append:  # the commit's answer has resolved the doubt
            return
        self.refresh(attr)
        if is_applied:
            append.is_applied = True
        elif attr.data_version >= append.version:
            append.version, append.size = attr.data_version, attr.fields.size

    def get(self, chunk: int) -> ChunkMap | None:
        return self._maps.get(chunk)

    def drop(self, version: int) -> None:
        """Drop all maps, because the contents have changed. `version` is the new data version."""
        self._maps.clear()
        self._epoch += 1
        self.version = version

    def cut(self, size: int) -> None:
        self.size, self._resizing = size, True

    def refresh(self, attr: Attr) -> None:
        """Apply attributes that the file system has received, unless they are outdated."""
        self._track_append()
        fields = attr.fields
        self._primable = fields.data_version >= self.version
        if self._primable:
            self.size, self._resizing = fields.size, False
            self.is_sparse = data_bytes_of(attr) < fields.size
            if fields.data_version != self.version:
                self.drop(fields.data_version)

    def prime(self, first: ChunkMap) -> None:
        """Add the map of chunk 0 that came with the attributes of the last `refresh`."""
        if self._primable:
            self._maps.put(0, first)

    def apply_commit(self, attr: Attr) -> int:
        """Apply the answer to a commit of this mount. Returns by how many bytes the allocated data has grown."""
        fields = attr.fields
        self._append = None
        before, self._allocated = self._allocated, data_bytes_of(attr)
        if fields.data_version >= self.version:
            self.size = self.size if self._resizing else fields.size
            self.is_sparse = self._allocated < fields.size
            self.drop(fields.data_version)
        else:
            # A newer version is already known, so keep its number. Still drop the maps, which were fetched before the commit.
            self.drop(self.version)
        return self._allocated - before

    async def next_chunk(self, chunk: int) -> int:
        """Return the first chunk from `chunk` on that has committed data, or a chunk beyond the end of the file if none has."""
        while True:
            epoch = self._epoch
            next_chunk = await self._service.next_chunk(self._ino, chunk)
            if epoch == self._epoch:
                return next_chunk

    async def load(self, first: int, last: int) -> None:
        """Load missing maps of chunks `first` to `last`, and of some that follow."""
        last = max(last, min(first + _CHUNKS_AT_ONCE, -(-self.size // CHUNK_BYTES)) - 1)
        while True:
            missing = next((chunk for chunk in range(first, last + 1) if chunk not in self._maps), None)
            if missing is None:
                return
            first_missing, count = missing, min(last - missing + 1, CHUNKS_MAX)
            epoch = self._epoch
            attr, maps = await self._service.read(self._ino, first_missing, count)
            if epoch != self._epoch:
                continue  # the maps were dropped while the request was in flight, so the answer may be outdated
            fields = attr.fields
            # A truncation in the same log entry as this mount's commit has its version. The old size would turn it into a hole.
            is_cut = fields.data_version == self.version and fields.size < self.size
            if fields.data_version > self.version or is_cut:
                self._track_append()
                self.size = self.size if self._resizing else fields.size
                self.drop(fields.data_version)
            for chunk in range(first_missing, first_missing + count):
                self._maps.put(chunk, maps.get(chunk, HOLE))
