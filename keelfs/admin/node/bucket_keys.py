"""A server's access to object stores, for presigned URLs, ownership and storage classes. Implements metaserver/buckets.py.

URLs are signed on the event loop with a cached copy of the keys, unless signing needs RSA. Everything that can block runs in
threads. Each store has its own threads, so a store that hangs does not delay the others.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import errno
import math
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cache, cached_property, lru_cache, partial
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

from keelfs.base.clock import LoopClock
from keelfs.base.errors import ARCHIVED_ERRNO
from keelfs.base.tasks import in_daemon_thread
from keelfs.base.workers import Workers
from keelfs.client.blocks.memory import BlockMemory, BlockRef
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.blocks.store_requests import StoreRequests
from keelfs.client.blocks.store_tier import StoreTier
from keelfs.client.data.block_source import BlockSource
from keelfs.client.data.delete_worker import delete_slices
from keelfs.client.data.keyring import Keyring
from keelfs.core.errors import FsError
from keelfs.objects import ownership
from keelfs.objects.block import object_bytes, object_bytes_max
from keelfs.objects.cloud.bucket import BucketUrl
from keelfs.objects.key_source import KeySource, KeyUnusable
from keelfs.objects.marks import Judge, Marks
from keelfs.objects.object_store import (
    Availability,
    NoBucket,
    NoCredentials,
    ObjectArchived,
    ObjectDenied,
    ObjectMissing,
    ObjectState,
    ObjectStoreError,
    is_full,
)
from keelfs.objects.slices import SliceExtent
from keelfs.objects.store_urls import directory_of
from keelfs.objects.stores import is_local, open_store, open_volume
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.url_limits import is_checkable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from keelfs.metaserver.buckets import Block
    from keelfs.objects.cloud.signing import Signer
    from keelfs.objects.cloud.store import CloudStore
    from keelfs.objects.layout import ObjectNames
    from keelfs.objects.object_store import ObjectStore


#: Ownership records are read again after this time.
_FRESH_S: Final = 60.0
#: The cached copy of the keys is refreshed after this time. The store itself detects when they change.
_KEYS_S: Final = 2.0
# A failed call is cached for at most this long.
_FAILED_S: Final = 1.0
_READ_THREADS: Final = 8
_CLASS_THREADS: Final = 16
_DELETE_THREADS: Final = 32
_OWNER_READS_MAX: Final = 4
_MARK_CHECKS_MAX: Final = 8
_MEMORY_BYTES: Final = 32 << 20  # for blocks that the server reads for the mounts of one volume
_TEST_BYTES: Final = 64 << 10
_MD5_BYTES: Final = 16
_ABSENT: Final = "probe-absent"


@contextlib.contextmanager
def _as_fs_error() -> Iterator[None]:
    """Convert any exception to FsError, because a failing store or credential provider must never stop the server."""
    try:
        yield
    except ObjectMissing as error:
        raise FsError(errno.ENODATA, str(error)) from error
    except ownership.NotOwner as error:  # this also happens briefly after a promotion, so make uploads retry
        raise FsError(errno.EAGAIN, f"{error}. Mount with -o ro, or take them over with `keelfs volume claim`") from error
    except Exception as error:
        if isinstance(error.__cause__, ObjectArchived):
            raise FsError(ARCHIVED_ERRNO, str(error.__cause__)) from error
        is_transient = any(isinstance(cause, ObjectStoreError) and cause.transient for cause in (error, error.__cause__))
        raise FsError(errno.EAGAIN if is_transient else errno.EIO, f"on the metadata server: {error}") from error


def _lacks_rights(error: BaseException | None) -> bool:
    """Return whether a store denied a request for lack of permission, rather than for a reason such as EROFS."""
    if not isinstance(error, ObjectDenied):
        return False
    return isinstance(error.__cause__, PermissionError) or not isinstance(error.__cause__, OSError)


class _StillKeyless(NoCredentials):
    """The last search for credentials has failed, and the next one is not due yet."""


class _Cached[T]:
    """Caches the result of a blocking call, which runs in a thread. Concurrent callers share one call."""

    def __init__(self, call: Callable[[], T], threads: ThreadPoolExecutor) -> None:
        self._call = call
        self._threads = threads
        self._result: asyncio.Future[T] | None = None
        self._began_s = 0.0

    async def get(self, age_max_s: float = math.inf) -> T:
        loop = asyncio.get_running_loop()
        result = self._result
        if result is not None and result.done() and result.exception() is not None:
            age_max_s = min(age_max_s, _FAILED_S)
        if result is None or (result.done() and loop.time() - self._began_s >= age_max_s):
            result = self._result = loop.run_in_executor(self._threads, self._call)
            self._began_s = loop.time()
        return await asyncio.shield(result)


class _Bucket:
    def __init__(self, url: str) -> None:
        self._url = url
        self.has_classes = not is_local(url)
        self.threads = ThreadPoolExecutor(4, thread_name_prefix="bucket")
        self.signing_threads = ThreadPoolExecutor(2, thread_name_prefix="sign")
        self.read_threads = Workers("fetch", _READ_THREADS)
        self.class_threads = Workers("class", _CLASS_THREADS)
        self.signer = _Cached(self._signer, ThreadPoolExecutor(1, thread_name_prefix="keys"))
        self.delete_threads = Workers("delete", _DELETE_THREADS)
        self.limits = _Cached(self._require_limits, self.threads)
        self._first_limits = _Cached(partial(self._require_limits, with_first_guards=True), self.threads)
        self._cloud_store: CloudStore | None = None
        self._owner_reads = asyncio.Semaphore(_OWNER_READS_MAX)
        self.mark_checks = asyncio.Semaphore(_MARK_CHECKS_MAX)
        self.routine_mark_checks = asyncio.Semaphore(_MARK_CHECKS_MAX)
        self._searching = threading.Lock()  # for credentials
        self._keyless_until_s = 0.0

    async def owners(self, prefixes: list[str], owner_id: ownership.OwnerId) -> list[pb.StoreOwner | None]:
        """Read the ownership records in a daemon thread: a store that hangs must not keep the server from stopping."""
        async with self._owner_reads:
            return await in_daemon_thread(partial(self._owners, prefixes, owner_id))

    def _owners(self, prefixes: list[str], owner_id: ownership.OwnerId) -> list[pb.StoreOwner | None]:
        try:
            opened = self.opened()
        except _StillKeyless:
            return []
        with opened as store:
            return ownership.owners(store, prefixes, owner_id)

    def opened(self) -> contextlib.AbstractContextManager[ObjectStore]:
        """Provide the store, which may be a directory. Blocks, and raises ObjectStoreError."""
        if is_local(self._url):
            return contextlib.closing(open_store(self._url, create=False))
        with self._searching:
            if self._cloud_store is None:  # Rate-limit the search for credentials: it is slow, and many servers have none.
                if time.monotonic() < self._keyless_until_s:
                    raise _StillKeyless("this server has no credentials for the store")
                self._keyless_until_s = time.monotonic() + _FRESH_S
            return contextlib.nullcontext(self.store())

    def try_write(self) -> None:
        """Like VolumeObjects.try_write, but blocks."""
        try:
            with _as_fs_error(), contextlib.ExitStack() as stack:
                if is_local(self._url):
                    store = stack.enter_context(contextlib.closing(open_store(self._url, create=False)))
                else:
                    store = self.store()
                if not is_full(store, _TEST_BYTES):
                    return
        except FsError as error:
            raise FsError(errno.EACCES if _lacks_rights(error.__cause__) else error.errno, error.detail) from error
        raise FsError(errno.ENOSPC, "it is full")

    def store(self) -> CloudStore:
        from keelfs.objects.cloud.store import CloudStore  # imported lazily: its libraries take 0.1 s to load

        if is_local(self._url):
            message = f"presigned URLs need s3:// or gs:// stores, not {self._url}; use a bucket, or --data-access direct"
            raise ObjectStoreError(message, transient=False)
        if self._cloud_store is None:
            store = CloudStore(BucketUrl.of(self._url))
            store.require_credentials()
            self._cloud_store = store
        return self._cloud_store

    def _signer(self) -> Signer:
        return self.store().signer()

    async def put_headers(self, size: int, storage_class: str, upload: pb.SliceUrls) -> dict[str, str]:
        """Return the headers to sign into the URL for an upload."""
        guards, bucket = await self.limits.get(), self.store().bucket
        if not upload.takes_headers:  # any client can say so, and a store that needs guards must heed these too
            guards = await self._first_limits.get() if guards else bucket.cloud.first_copy_guards
        md5 = {"content-md5": base64.b64encode(upload.md5).decode()} if upload.md5 else {}
        return {**bucket.put_headers(size, storage_class), **guards, **md5}

    def _require_limits(self, *, with_first_guards: bool = False) -> Mapping[str, str]:
        from keelfs.objects.cloud.url_client import require_limits

        return require_limits(self.store(), with_first_guards=with_first_guards)


class _Classes:
    """Implements BlockClasses. `buckets` holds the volume's store, followed by any previous store that still has blocks."""

    def __init__(self, buckets: Sequence[_Bucket], names: ObjectNames, owner_id: ownership.OwnerId) -> None:
        self._buckets = buckets
        self._names = names
        self._owner_id = owner_id

    async def unshared(self, slices: Sequence[int]) -> set[int]:
        with _as_fs_error():
            return await self._buckets[0].class_threads.run(self._unshared, slices) if self._buckets[0].has_classes else set()

    async def state_of(self, block: Block) -> ObjectState:
        return await self._call_for_block(block, lambda store, key: store.state_of(key), ObjectState("", Availability.ONLINE))

    async def stored_bytes(self, block: Block) -> int:
        return await self._call_for_block(block, lambda store, key: store.size(key), block.size)

    async def change_class(self, block: Block, name: str) -> None:
        await self._call_for_block(block, lambda store, key: store.change_class(key, name), None)

    async def restore(self, block: Block) -> None:
        await self._call_for_block(block, lambda store, key: store.restore(key), None)

    def _unshared(self, slices: Sequence[int]) -> set[int]:
        store = self._buckets[0].store()
        shared = {prefix: ownership.deletable_above(store, prefix, self._owner_id) for prefix in self._names.owned()}
        places = {slice_id: self._names.place(slice_id) for slice_id in slices}
        return {slice_id for slice_id, (origin, number) in places.items() if origin.owned and number > shared[origin.prefix]}

    async def _call_for_block[T](self, block: Block, call: Callable[[CloudStore, str], T], default: T) -> T:
        """Run `call` on the first bucket that has the block.

        If no bucket has it but one of the stores is a directory, the block may be there, so `default` is returned.
        """

        def run() -> T:
            key = self._names.key(*block)
            clouds = [bucket for bucket in self._buckets if bucket.has_classes]
            for bucket in clouds:
                with contextlib.suppress(ObjectMissing):
                    return call(bucket.store(), key)
            if len(clouds) == len(self._buckets):
                raise ObjectMissing(key)
            return default

        with _as_fs_error():
            return await self._buckets[0].class_threads.run(run)


class _Volume:
    """Implements VolumeObjects."""

    def __init__(
        self, name: str, settings: VolumeSettings, cluster: str, bucket: Callable[[str], _Bucket], keys: KeySource | None
    ) -> None:
        self.identity = settings, cluster
        self._settings = settings
        self._names = settings.objects(name)
        self._owner_id = ownership.OwnerId(cluster, settings.uuid)
        self._primary = bucket(settings.store_url)
        self._write_buckets = [bucket(url) for url in (settings.mirror_store, settings.store_url) if url]
        self._read_buckets = [*self._write_buckets, *([bucket(settings.previous_store)] if settings.previous_store else [])]
        self.classes = _Classes(self._read_buckets[len(self._write_buckets) - 1 :], self._names, self._owner_id)
        self._ownership_check = _Cached(self._require_owned, self._primary.threads)
        self._store = _Cached(self._open, self._read_buckets[0].threads)
        self._source: BlockSource | None = None
        self._keyring = Keyring(settings, keys)
        self._unlocked = _Cached(self._unlock, self._primary.threads)

    async def probe(self, *, writing: bool, relaying: bool) -> pb.BlockUrls:
        with _as_fs_error():
            if relaying:
                await self._require_key()
            if writing and not self._settings.mirror_store:  # the store of a mirror's source may be unavailable
                await self._require_writable(0.0)
            return pb.BlockUrls(
                key=_ABSENT, get=[signer.url("GET", _ABSENT, {}, time.time()) for signer in await self._signers()]
            )

    async def sign(self, blocks: Sequence[Block], *, writing: bool, upload: pb.SliceUrls | None = None) -> list[pb.BlockUrls]:
        upload = upload or pb.SliceUrls()
        if any(upload.stored_bytes > object_bytes_max(block.size) for block in blocks):
            raise FsError(errno.EINVAL, f"an object of {upload.stored_bytes} bytes is too long for its block")
        if len(upload.md5) not in (0, _MD5_BYTES):
            raise FsError(errno.EINVAL, f"an MD5 has {_MD5_BYTES} bytes, not {len(upload.md5)}")
        with _as_fs_error():
            first, headers = 0, []
            if writing:
                await self._require_writable(_FRESH_S)
                first = len(self._write_buckets) - 1 if any(is_checkable(block.slice) for block in blocks) else 0
                [size] = {upload.stored_bytes or object_bytes(block.size) for block in blocks}
                headers = [
                    await bucket.put_headers(size, upload.storage_class if bucket is self._primary else "", upload)
                    for bucket in self._write_buckets[first:]
                ]
            signers = await self._signers()
            sign = partial(self._sign, signers[first:], blocks, headers, with_headers=upload.takes_headers)
            if any(signer.is_slow for signer in signers):
                return await asyncio.get_running_loop().run_in_executor(self._primary.signing_threads, sign)
            return sign()

    def _sign(
        self, signers: Sequence[Signer], blocks: Sequence[Block], headers: Sequence[Mapping[str, str]], *, with_headers: bool
    ) -> list[pb.BlockUrls]:
        """`headers` has those of an upload for each of the first signers."""
        now_s, named = time.time(), list(map(urlencode, headers)) if with_headers else []
        signed = []
        for block in blocks:
            key = self._names.key(*block)
            get = [signer.url("GET", key, {}, now_s) for signer in signers]
            put = [signer.url("PUT", key, each, now_s) for signer, each in zip(signers, headers, strict=False)]
            signed.append(pb.BlockUrls(key=key, get=get, put=put, put_headers=named))
        return signed

    async def read(self, block: Block, start: int, length: int, digest: bytes) -> bytes:
        with _as_fs_error():
            await self._require_key()
            store = await self._store.get()
            if self._source is None:
                # The server does not retry, because the mount does.
                requests = StoreRequests(self._read_buckets[0].read_threads, LoopClock(), at_once=_READ_THREADS, timeout_s=0)
                self._source = BlockSource(
                    StoreTier(store, self._data_settings, requests), self._data_settings, BlockMemory(3 * _MEMORY_BYTES)
                )
                asyncio.get_running_loop().call_later(_FRESH_S, self._free_memory)
            # Read it like a part of a pack, so that the whole block is fetched only if it is read often.
            part = SliceExtent(0, length, block.slice, start, block.size, False)
            ref, unit = BlockRef(*block), self._settings.block_bytes
            return b"".join(await self._source.read(ref, start, length, part, digest=digest, unit=unit))

    async def inline(self, stored: bytes) -> bytes:
        with _as_fs_error():
            await self._require_key()
            return await self._keyring.codec.await_inline(stored)

    async def owners(self) -> list[pb.StoreOwner | None]:
        with _as_fs_error():
            return await self._primary.owners(self._names.owned(), self._owner_id)

    async def check_marks(self, judge: Judge, *, is_routine: bool) -> bool:
        bucket = self._primary
        async with bucket.routine_mark_checks if is_routine else bucket.mark_checks:
            try:
                with _as_fs_error():
                    return await Marks(bucket.opened, self._names.prefix, self._owner_id).check(judge)
            except FsError as error:
                cause = error.__cause__
                lacks_directory = cause is not None and isinstance(cause.__cause__, FileNotFoundError)
                if isinstance(cause, ObjectDenied | NoBucket) or lacks_directory:
                    raise FsError(errno.EACCES, error.detail) from error
                raise

    async def try_write(self) -> None:
        await in_daemon_thread(self._primary.try_write)

    async def lacks_space(self) -> bool:
        if not is_local(url := self._settings.store_url):
            return False
        with _as_fs_error():
            usage = await in_daemon_thread(partial(shutil.disk_usage, directory_of(url)))
        return usage.free < self._settings.block_bytes < usage.total  # some file systems report no sizes

    async def delete(self, pending: Sequence[tuple[int, int]]) -> list[int]:
        def run() -> list[int]:
            return delete_slices(self._primary.store(), self._names, self._settings.block_bytes, self._owner_id, pending)

        with _as_fs_error():
            return await self._primary.delete_threads.run(run)

    @cached_property
    def _data_settings(self) -> DataSettings:
        names = self._names
        return DataSettings(
            names.prefix,
            self._settings.block_bytes,
            is_spread=names.is_spread,
            origins=names.origins,
            uuid=names.uuid,
            codec=self._keyring.codec,
        )

    async def _require_key(self) -> None:
        if self._keyring.codec.is_encrypted:
            await self._unlocked.get()

    def _unlock(self) -> None:
        try:
            self._keyring.unlock()
        except KeyUnusable as error:
            reason = "the server reads some blocks for mounts with a limited grant, and needs KEELFS_KEY_FILE for that"
            raise KeyUnusable(f"{reason}: {error}") from error

    def _free_memory(self) -> None:
        self._source = None

    async def _signers(self) -> list[Signer]:
        return [await bucket.signer.get(_KEYS_S) for bucket in self._read_buckets]

    async def _require_writable(self, age_max_s: float) -> None:
        for bucket in self._write_buckets:
            await bucket.limits.get()
        await self._ownership_check.get(age_max_s)

    def _require_owned(self) -> None:
        ownership.require(self._primary.store(), self._names.prefix, self._owner_id)

    def _open(self) -> ObjectStore:
        settings = self._settings
        if len(self._read_buckets) == 1 and not is_local(settings.store_url):
            return self._primary.store()
        return open_volume(
            settings.store_url, self._names.block, mirror=settings.mirror_store, previous=settings.previous_store
        )


class BucketKeys:
    """Implements Buckets, for the lifetime of a server. `keys` unlocks encrypted volumes whose blocks it reads for mounts."""

    def __init__(self, keys: KeySource | None = None) -> None:
        self._keys = keys
        self._bucket = cache(_Bucket)
        self._volumes: dict[str, _Volume] = {}

    async def check(self, store: str) -> None:
        with _as_fs_error():
            await self._bucket(store).limits.get(0.0)

    def of_volume(self, name: str, settings_json: str, cluster: str) -> _Volume:
        with _as_fs_error():
            settings = _parsed(settings_json)
            volume = self._volumes.get(name)
        if volume is None or volume.identity != (settings, cluster):
            volume = self._volumes[name] = _Volume(name, settings, cluster, self._bucket, self._keys)
        return volume


@lru_cache(256)
def _parsed(settings_json: str) -> VolumeSettings:
    return replace(VolumeSettings.parse(settings_json), other={})
