"""The object store of a mounted volume. It follows the volume's settings.

The store may change while the volume is mounted: a mirror may get a store of its own, or be promoted and use that. The client
receives the new settings when it attaches again. From then on every call goes to the new store. A call under way ends at the
old one; if it fails there, the retry goes to the new one.

It follows references, so its callers and their caches see ordinary objects.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Final, TypeVar

from keelfs.base.bounded import BoundedMap
from keelfs.base.buffers import Buffer
from keelfs.base.log import get_logger
from keelfs.client.blocks.url_source import UrlSource
from keelfs.objects import block
from keelfs.objects.block import REFERENCE_BYTES
from keelfs.objects.foreign import reference
from keelfs.objects.foreign.reference import Reference
from keelfs.objects.foreign.sources import Sources
from keelfs.objects.layout import payload_bytes
from keelfs.objects.object_store import ObjectInfo, ObjectMissing, ObjectStore, ObjectStoreError, SecondCopies, put_in_class
from keelfs.objects.stores import open_volume
from keelfs.objects.volume_settings import DataAccess, VolumeSettings

if TYPE_CHECKING:
    from keelfs.objects.durations import StoreMeter

T = TypeVar("T")

_REFERENCES_MAX: Final = 4096

_log = get_logger(__name__)


class VolumeStore:
    """An ObjectStore, with SecondCopies and InPlaceReads. It opens the first store. Raises ObjectStoreError."""

    def __init__(self, settings: VolumeSettings, urls: UrlSource | None = None) -> None:
        """`urls`: used instead of keys while the settings say so."""
        self.urls = urls
        self.meter: StoreMeter | None = None
        self._settings = settings
        self._opened = _places(settings)
        self._now = _open(settings, urls)
        self._past: list[ObjectStore] = []
        self._lock = threading.Lock()
        self.sources = Sources(settings.sources)
        self._references: BoundedMap[str, Reference] = BoundedMap(_REFERENCES_MAX)  # of blocks that were read in ranges

    def follow(self, settings: VolumeSettings) -> None:
        """Use these settings from now on. Never blocks."""
        self._settings = settings
        self.sources.urls = settings.sources
        if self.urls is not None:
            self.urls.clear()

    def _store(self) -> ObjectStore:
        """The current store, which is opened anew when the settings name another. Raises ObjectStoreError."""
        if self._opened != _places(self._settings):
            with self._lock:
                settings = self._settings
                if self._opened != (wanted := _places(settings)):
                    opened = _open(settings, self.urls)
                    _log.info("the volume's store has changed", store=wanted[0])
                    self._past.append(self._now)
                    self._now, self._opened = opened, wanted
        return self._now

    def primary(self) -> ObjectStore:
        """The volume's own store, without a fallback to a previous one, and without statistics. Raises ObjectStoreError."""
        from keelfs.objects.tiered_store import TieredStore

        store = self._store()
        return store.primary() if isinstance(store, TieredStore) else store

    def _timed(self, operation: str, call: Callable[[], T]) -> T:
        return call() if self.meter is None else self.meter.timed(operation, call)

    @property
    def url(self) -> str:
        return self._now.url

    def put(self, key: str, parts: Iterable[bytes | bytearray | memoryview]) -> None:
        self._timed("put", lambda: self._store().put(key, parts))

    def put_in_class(self, key: str, parts: Iterable[Buffer], storage_class: str) -> None:
        """Upload into a class (see ClassUploads). A presigned URL has its class already."""
        self._timed("put", lambda: put_in_class(self._store(), key, parts, storage_class))

    def get(self, key: str, offset: int = 0, length: int | None = None) -> Buffer:
        return self._followed(key, self._timed("get", lambda: self._get(key, offset, length)), offset, length)

    def _get(self, key: str, offset: int, length: int | None) -> Buffer:
        """Get an object, from the former store if it is missing: a mount that missed a move needs that to set files aside."""
        try:
            return self._store().get(key, offset, length)
        except ObjectMissing:
            for store in self._past[-1:]:
                with contextlib.suppress(ObjectStoreError):
                    return store.get(key, offset, length)
            raise

    def get_again(self, key: str, offset: int = 0, length: int | None = None) -> Buffer:
        """Get an object from another copy, if there is one (see SecondCopies)."""
        store = self._store()
        get = store.get_again if isinstance(store, SecondCopies) else store.get
        return self._followed(key, self._timed("get", lambda: get(key, offset, length)), offset, length)

    def read_in_place(self, key: str, start: int, length: int, *, look: bool) -> Buffer | None:
        """Read a range of a block from its imported object; None if it has no known reference (see InPlaceReads)."""
        found = self._references.get(key)
        if found is None and look and (found := self.reference(key)) is not None:
            self._references.put(key, found)
        return None if found is None else self._from_source(found, start, length)

    def reference(self, key: str) -> Reference | None:
        """What a block's object refers to, if it is a reference."""
        return reference.parse(self.get(key, 0, REFERENCE_BYTES + 1), self._settings.objects("").block(key))

    def _followed(self, key: str, data: Buffer, offset: int, length: int | None) -> Buffer:
        if len(data) != REFERENCE_BYTES or offset or length is not None or payload_bytes(key) is None:
            return data
        block_id = self._settings.objects("").block(key)
        found = reference.parse(data, block_id)
        return data if found is None else block.encode(self._from_source(found, 0, block_id.size), block_id)

    def _from_source(self, found: Reference, start: int, length: int) -> Buffer:
        return self._timed("get", lambda: self.sources.read(found, start, length)[0])

    def size(self, key: str) -> int:
        return self._timed("other", lambda: self._store().size(key))

    def delete(self, keys: Iterable[str]) -> None:
        self._timed("delete", lambda: self._store().delete(keys))

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        return self._store().list(prefix)

    def probe(self, reading: str = "") -> None:
        self._store().probe(reading)

    def close(self) -> None:
        self.sources.close()
        for store in (*self._past, self._now):
            store.close()


def _places(settings: VolumeSettings) -> tuple[str, ...]:
    return settings.store_url, settings.mirror_store, settings.previous_store, settings.data_access


def _open(settings: VolumeSettings, urls: UrlSource | None) -> ObjectStore:
    if urls is not None and settings.data_access is DataAccess.PRESIGNED:
        from keelfs.client.data.presigned import PresignedStore  # here: its libraries take a tenth of a second

        return PresignedStore([url for url in (settings.mirror_store, settings.store_url) if url], urls)
    block_of = settings.objects("").block  # the volume's own prefix does not matter here
    return open_volume(settings.store_url, block_of, mirror=settings.mirror_store, previous=settings.previous_store)
