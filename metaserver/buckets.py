"""The server's interface to object stores. keelfs/admin/node/bucket_keys.py implements it, and `keelfs server` passes that in.

No call blocks the event loop. All raise FsError: EAGAIN if a retry may succeed, ENODATA if an object is missing,
ARCHIVED_ERRNO if it is archived, else EIO.
"""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING, NamedTuple, Protocol

from keelfs.core.errors import FsError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from keelfs.objects.object_store import ObjectState
    from keelfs.protos import meta_pb2 as pb


class Block(NamedTuple):
    """Block `number` of `slice`, with `size` bytes of payload."""

    slice: int
    number: int
    size: int


class BlockClasses(Protocol):
    """The storage classes of one volume's blocks. The calls are those of ObjectClasses, and "" is the store's default class."""

    async def unshared(self, slices: Sequence[int]) -> set[int]:
        """Check the keys and the ownership record. Returns those of the slices that no other volume needs."""

    async def state_of(self, block: Block) -> ObjectState: ...
    async def stored_bytes(self, block: Block) -> int: ...
    async def change_class(self, block: Block, name: str) -> None: ...
    async def restore(self, block: Block) -> None: ...


class VolumeObjects(Protocol):
    """The objects of one volume. The caller decides who may use them."""

    @property
    def classes(self) -> BlockClasses: ...

    async def probe(self, *, writing: bool, relaying: bool) -> pb.BlockUrls:
        """Check the keys; for `writing`, the ownership record; and for `relaying`, that `read` can decrypt. Returns URLs of an
        object that does not exist."""

    async def sign(
        self, blocks: Sequence[Block], *, writing: bool, stored_bytes: int = 0, storage_class: str = ""
    ) -> list[pb.BlockUrls]:
        """Sign URLs to read the blocks and, for `writing`, to create objects of `stored_bytes` each (0: plain ones)."""

    async def read(self, block: Block, start: int, length: int) -> bytes:
        """Read and verify a range of a block."""

    async def inline(self, stored: bytes) -> bytes:
        """The bytes of an inline slice, which may be stored encrypted."""

    async def owners(self) -> list[pb.StoreOwner | None]:
        """The ownership records that exist; None for each that names this volume. Works for direct data access too."""

    async def lacks_space(self) -> bool:
        """Whether the store is a directory on a full disk. Only a write shows that a bucket is full."""

    async def try_write(self) -> None:
        """Write and delete a test object. Fails with ENOSPC if the store is full, and with EACCES for a lack of rights."""

    async def delete(self, pending: Sequence[tuple[int, int]]) -> list[int]:
        """Delete the objects of slices (number, size). Returns the slices that can leave the queue."""


class Buckets(Protocol):
    async def check(self, store: str) -> None:
        """Check that this server has keys for the store, and that the store enforces the limits of a URL."""

    def of_volume(self, name: str, settings_json: str, cluster: str) -> VolumeObjects:
        """The objects of a volume. `cluster` is the id of the cluster that owns the data."""


def required(buckets: Buckets | None) -> Buckets:
    """Return `buckets`, or raise FsError if the server was started without any."""
    if buckets is None:
        raise FsError(errno.EIO, "this server cannot use object stores; start it with `keelfs server`")
    return buckets
