"""Moves the objects of one slice to another storage class, or recalls them from an archive class to the default class.

Each function may be interrupted and repeated, and raises FsError.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from keelfs.core.cluster import moves
from keelfs.core.errors import FsError
from keelfs.core.lifecycle.classes import StoreClasses
from keelfs.core.lifecycle.slice_classes import ClassChange, is_valid_name
from keelfs.core.model import Volume
from keelfs.core.settings import block_bytes_of
from keelfs.metaserver import buckets
from keelfs.metaserver.buckets import Block, BlockClasses
from keelfs.metaserver.resources import ServerResources
from keelfs.objects.object_store import Availability

_CHECK_S: Final = 20.0


@dataclass(frozen=True, slots=True)
class SliceObjects:
    """Accesses the slices of one volume in its store.

    A slice's blocks are processed in order. So the first block shows whether a move has started, and the last block shows
    whether all restores have been requested.
    """

    store: BlockClasses
    block_bytes: int
    default_class: str

    @classmethod
    def of(cls, resources: ServerResources, volume: Volume) -> SliceObjects:
        cluster = moves.owner_id(resources.store, volume.id, resources.cluster_id())
        objects = buckets.required(resources.config.buckets).of_volume(volume.name, volume.settings_json, cluster)
        return cls(objects.classes, block_bytes_of(volume.settings_json), StoreClasses.of(volume.settings_json).default.name)

    async def require_access(self) -> None:
        """Check that the credentials for the store work, and that its ownership record assigns the objects to this volume."""
        await self.store.unshared(())

    def blocks(self, change: ClassChange) -> list[Block]:
        starts = range(0, change.size, self.block_bytes)
        return [Block(change.slice, index, min(self.block_bytes, change.size - start)) for index, start in enumerate(starts)]

    async def first_class(self, change: ClassChange) -> str:
        """The class of the slice's first block, as the store calls it."""
        name = (await self.store.state_of(self.blocks(change)[0])).storage_class
        if not is_valid_name(name):
            raise FsError(errno.EIO, f"the store reports the invalid storage class {name!r}; check its endpoint")
        return name

    async def move(self, change: ClassChange) -> None:
        for block in self.blocks(change):
            await self.store.change_class(block, change.name)

    async def recall(self, change: ClassChange) -> bool:
        """Advance a recall: request a restore of each archived block, and move each readable block to the default class.

        Returns whether the recall is complete. A lost block raises ENODATA, but only after the other blocks have been
        processed.
        """
        blocks, lost, is_complete = self.blocks(change), list[FsError](), True
        with _noting_loss(lost):
            if len(blocks) > 1 and (await self.store.state_of(blocks[-1])).availability is Availability.RESTORING:
                return False
        for block in blocks:
            with _noting_loss(lost):
                state = await self.store.state_of(block)
                if state.availability is Availability.ARCHIVED:
                    await self.store.restore(block)
                elif state.is_readable and state.storage_class != self.default_class:
                    await self.store.change_class(block, "")
                is_complete &= state.is_readable
        if lost:
            raise FsError(errno.ENODATA, f"{lost[0].detail}; run `keelfs fsck`")
        return is_complete


@contextlib.contextmanager
def _noting_loss(lost: list[FsError]) -> Iterator[None]:
    try:
        yield
    except FsError as error:
        if error.errno != errno.ENODATA:
            raise
        lost.append(error)


async def require_keys(resources: ServerResources, volume: Volume) -> None:
    """Check that this server can reach the volume's store, and that the objects are the volume's."""
    try:
        async with asyncio.timeout(_CHECK_S):
            await SliceObjects.of(resources, volume).require_access()
    except (FsError, TimeoutError) as error:
        reason = error.detail if isinstance(error, FsError) else "the store does not answer"
        advice = "Give every metadata server the store's keys, as for a mount"
        raise FsError(
            errno.EIO, f"the servers move the data, but the leader cannot use the store ({reason}). {advice}"
        ) from error
