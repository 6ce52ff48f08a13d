"""A MetaSliceService on the metadata core in this process, with faults on demand, and a record of what was committed."""

from __future__ import annotations

import errno
import time
from collections.abc import Sequence

from keelfs.base.errors import FsError, Refusal
from keelfs.client.attr import Attr
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.core import reads
from keelfs.core.data.extents import Extent
from keelfs.objects.slices import ZEROS, SliceToCommit
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.local_meta import ROOT, LocalMeta

INO = ROOT + 1


class LocalSlices(MetaSliceService):
    """A slice service that starts with 40 empty files, numbered from INO."""

    def __init__(self, inline_bytes: int = 512, block_bytes: int = 4 << 20) -> None:
        self.meta = LocalMeta(f'{{"inline_bytes": {inline_bytes}, "block_bytes": {block_bytes}}}')
        self.meta.populate(ROOT, [b"%d" % number for number in range(40)])
        super().__init__(self.meta)
        self.now_ns = time.time_ns  # there are no frames that carry the leader's time
        self.commits: list[tuple[int, list[SliceToCommit], bool]] = []
        self.committed: set[int] = set()
        self.refuse: int = 0  # errno of the next commit
        self.lose: str = ""  # fail the next commit "before" or "after" it takes effect
        self.open_numbers: set[int] = set()

    def attr(self, ino: int = INO) -> Attr:
        return Attr(self.meta.attr(ino))

    def set_size(self, ino: int, size: int) -> Attr:
        self.meta.foreign(setattr=pb.SetAttr(ino=ino, valid=8, size=size))
        return self.attr(ino)

    def extents(self, chunks: int = 1) -> list[Extent]:
        """Return the extents of the first `chunks` chunks of INO."""
        by_chunk = reads.read_slices(self.meta.store, INO, 0, chunks).chunks
        return [extent for chunk in range(chunks) for extent in by_chunk.get(chunk, ())]

    def live(self) -> dict[int, int]:
        """The slices in objects that INO refers to, and their sizes."""
        return {extent.slice: extent.size for extent in self.extents(3) if not extent.inline and extent.slice != ZEROS}

    async def new_slice_id(self, *, checkable: bool = False) -> int:
        number = await super().new_slice_id(checkable=checkable)
        self.open_numbers.add(number)
        return number

    def settled(self, slice_id: int) -> None:
        self.open_numbers.remove(slice_id)  # raises if a slice is settled twice
        super().settled(slice_id)

    async def commit(
        self,
        ino: int,
        slices: Sequence[SliceToCommit],
        mtime_ns: int,
        kill_priv: bool,
        *,
        append: bool = False,
        spills: bool = False,
        dated: bool = False,
        writers: tuple[int, ...] = (),
    ) -> Attr:
        if self.refuse:
            refused, self.refuse = self.refuse, 0
            raise Refusal(refused)
        lost, self.lose = self.lose, ""
        if lost != "before":
            slice_ids = {new.slice for new in slices}
            assert not slice_ids & self.committed, "a slice may be gone between two commits"
            assert slice_ids == {new.slice for new in slices if new.data or new.digests}, "a slice in objects needs digests"
            attr = await super().commit(
                ino, slices, mtime_ns, kill_priv, append=append, spills=spills, dated=dated, writers=writers
            )
            self.committed |= slice_ids
            self.commits.append((ino, list(slices), kill_priv))
        if lost:
            raise FsError(errno.EIO, "the session is over")
        return attr

    async def compact(
        self,
        ino: int,
        chunk: int,
        slice_id: int,
        ranges: Sequence[tuple[int, int]],
        digest: bytes,
        digests: bytes,
        *,
        fills: bool = False,
    ) -> int:
        gain = await super().compact(ino, chunk, slice_id, ranges, digest, digests, fills=fills)
        self.committed.add(slice_id)
        return gain
