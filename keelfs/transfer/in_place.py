"""Decides whether a foreign object can be read in place, and makes a file refer to such an object.

See "Objects in place" in docs/internals/objects.md.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.base.errors import ARCHIVE_CLASSES
from keelfs.objects.block import BlockId
from keelfs.objects.foreign import reference
from keelfs.objects.foreign.bucket import ObjectChanged
from keelfs.objects.foreign.reference import Reference
from keelfs.objects.foreign.sources import is_followed
from keelfs.objects.layout import block_ranges
from keelfs.objects.object_store import ObjectDenied, ObjectStoreError
from keelfs.objects.slices import CHUNK_BYTES, SliceToCommit
from keelfs.objects.volume_settings import DataAccess
from keelfs.transfer.parallel import run_to_completion, tasks
from keelfs.transfer.report import NO_SOURCE

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from keelfs.base.workers import Workers
    from keelfs.client.data.volume_store import VolumeStore
    from keelfs.client.session.slice_service import MetaSliceService
    from keelfs.objects.cloud.bucket import BucketUrl
    from keelfs.objects.foreign.bucket import ForeignObject
    from keelfs.objects.volume_settings import VolumeSettings

#: Objects below this size are copied. That costs about as much as writing a reference, and the copy is read with one request
#: instead of two.
BYTES_MIN: Final = 1 << 20
_DIFFERENT_OBJECT: Final = "the volume's source has another object"
_COLD_CLASSES: Final = ARCHIVE_CLASSES | {"GLACIER_IR", "ARCHIVE"}
_LONGEST_BLOCK: Final = BlockId("u" * 64, 1 << 48, 1024, CHUNK_BYTES)


class Pinned(NamedTuple):
    """An object that can be used in place."""

    reference: Reference
    size: int
    mtime_ns: int


class InPlace:
    """Imports the objects of one bucket in place, into the volume named `volume`."""

    def __init__(
        self,
        bucket: BucketUrl,
        volume: str,
        settings: VolumeSettings,
        store: VolumeStore,
        service: MetaSliceService,
        threads: Workers,
    ) -> None:
        self._bucket = bucket
        self._objects = settings.objects(volume)
        self._settings = settings
        self._store = store
        self._service = service
        self._threads = threads

    async def decide(self, foreign: ForeignObject) -> Pinned | str:
        """Return a Pinned if the object can be used in place, or else the reason why it must be copied.

        Raises ObjectStoreError after a transient error.
        """
        if reason := self._reason_to_copy(foreign):
            return reason
        return await self._threads.run(self._pin, foreign)

    def _reason_to_copy(self, foreign: ForeignObject) -> str:
        objections = {
            "the volume is encrypted": self._settings.encryption is not None,
            "the volume uses presigned URLs": self._settings.data_access is DataAccess.PRESIGNED,
            "smaller than 1 MiB": foreign.size < BYTES_MIN,
            "in an archive class": foreign.storage_class in _COLD_CLASSES,
            "no ETag identifies the contents": not foreign.etag,
            "the key is ambiguous, or that of a volume's object": not is_followed(foreign.key),
            NO_SOURCE: self._store.sources.covering(self._bucket.bucket, foreign.key, self._bucket.scheme) is None,
        }
        return next((reason for reason, applies in objections.items() if applies), "")

    def _pin(self, foreign: ForeignObject) -> Pinned | str:
        """Check that mounts can read the object. Return a Pinned, or the reason why it must be copied.

        This reads the last byte as a mount would: at the endpoint that the volume's `sources` setting names, and with the
        credentials for the volume's store.
        """
        pin = Reference(self._bucket.bucket, foreign.key, foreign.etag, "", 0, self._bucket.scheme)
        last = foreign.size - 1
        try:
            _, fetched = self._store.sources.read(pin, last, 1)
            if fetched.version:
                try:
                    self._store.sources.read(pin._replace(version=fetched.version), last, 1)
                    pin = pin._replace(version=fetched.version)
                except ObjectDenied:
                    pass  # reading a version needs a permission of its own, and the ETag is enough
            reference.encode(pin._replace(offset=last), _LONGEST_BLOCK)
        except ValueError:
            return "the key is too long for a reference"
        except ObjectStoreError as error:
            if error.transient:
                raise
            return _DIFFERENT_OBJECT if isinstance(error, ObjectChanged) else "mounts cannot read it with these credentials"
        if fetched.expires:
            return "a lifecycle rule will delete it"
        return Pinned(pin, foreign.size, fetched.mtime_ns) if fetched.size == foreign.size else _DIFFERENT_OBJECT

    async def fill(
        self, ino: int, writer: int, pinned: Pinned, slots: asyncio.Semaphore, advance: Callable[[int], None]
    ) -> None:
        """Make an empty file refer to the object, with one slice per chunk. Raises FsError, ObjectStoreError."""

        async def chunk(offset: int) -> None:
            number = await self._service.new_slice_id()
            size = min(CHUNK_BYTES, pinned.size - offset)
            await self._threads.run(self._put, pinned.reference._replace(offset=offset), number, size)
            new_slice = SliceToCommit(offset // CHUNK_BYTES, 0, number, size, 0, size, b"")
            await run_to_completion(self._service.commit(ino, [new_slice], 0, False, writers=(writer,)))
            self._service.settled(number)
            advance(size)

        async with tasks(slots) as start:
            for offset in range(0, pinned.size, CHUNK_BYTES):
                await start(partial(chunk, offset))

    def _put(self, first: Reference, number: int, size: int) -> None:
        block_bytes = self._settings.block_bytes
        for block in block_ranges(size, 0, size, block_bytes):
            key = self._objects.key(number, block.number, block.size)
            block_reference = first._replace(offset=first.offset + block.number * block_bytes)
            self._store.put(key, [reference.encode(block_reference, self._objects.block(key))])
