"""Packs: small dirty extents of one chunk that share a slice, so that many scattered small writes need one object, not one
each.

A pack is created when its extents are sealed. Their bytes are joined into one payload, which is the slice's only block. Each
extent keeps a view of its part.

Rules
 - The extents of a pack lie in one chunk, are disjoint and adjacent in the list of sealed extents. One request commits them
   all: between two requests, the metadata service might see all of the pack's data overwritten and have its object deleted.
 - A pack lives as long as any of its extents. The bytes of a truncated extent stay in the object, unused.
 - A pack is uploaded, fails and is retried as a whole.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Iterable, Iterator

    from keelfs.base.errors import FsError
    from keelfs.client.data.dirty import DirtyExtent

#: Less than the limit of one commit.
PACK_EXTENTS_MAX: Final = 900


class Pack:
    """See the module docstring. For uploads it has the same interface as a DirtyExtent."""

    __slots__ = ("blocks", "digests", "error", "extents", "failed", "size", "slice", "unsure", "uploads")

    def __init__(self, extents: list[DirtyExtent]) -> None:
        """Pack at least two extents. Their data must not change any more, and each must fit into one block."""
        payload = b"".join(block for extent in extents for block in extent.blocks if block is not None)
        self.extents = extents
        self.blocks: list[bytes | None] = [payload]
        self.size = len(payload)
        self.slice = 0  # 0: no number yet
        self.unsure = False  # the outcome of a commit is unknown: the objects may be needed
        self.uploads: list[asyncio.Task[None]] = []
        self.failed: list[int] = []
        self.error: FsError | None = None
        self.digests: dict[int, bytes] = {}
        view = memoryview(payload)
        at = 0
        for extent in extents:
            extent.pack, extent.off, extent.frozen = self, at, extent.length
            extent.blocks[0] = view[at : at + extent.length]
            at += extent.length

    @property
    def gone(self) -> bool:
        return all(extent.gone for extent in self.extents)

    def held(self, number: int) -> int:
        """Bytes of block `number`, always 0, that are in memory."""
        return 0 if self.blocks[number] is None else self.size

    def uploaded(self, number: int) -> None:
        self.blocks[number] = None
        for extent in self.extents:
            extent.blocks[0] = None

    def __repr__(self) -> str:
        return f"Pack({len(self.extents)} extents, {self.size} bytes, slice={self.slice})"


def pack_groups(extents: Iterable[DirtyExtent], block_bytes: int) -> Iterator[list[DirtyExtent]]:
    """Divide the extents, in order, into groups that fit into one pack."""
    group: list[DirtyExtent] = []
    size = 0
    for extent in extents:
        if group and (len(group) == PACK_EXTENTS_MAX or size + extent.length > block_bytes):
            yield group
            group, size = [], 0
        group.append(extent)
        size += extent.length
    if group:
        yield group
