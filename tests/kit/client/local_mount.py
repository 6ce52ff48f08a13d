"""The file system of a mount on a metadata service in this process (local_meta.py), with objects in memory."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from keelfs.base.workers import Workers
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data.data_path import StoreDataPath
from keelfs.client.files.quota_reservation import QuotaReservation
from keelfs.client.filesystem import FileSystem, FileSystemOptions
from keelfs.client.operations import Caller
from keelfs.client.session.slice_service import MetaSliceService
from tests.kit.client.local_meta import LocalMeta
from tests.kit.stores.memory_store import MemoryStore

USER = Caller(1000, 1000, 1)
SUPERUSER = Caller(0, 0, 2)  # with the fixture `privileges`
NS = 1_000_000_000


class _SynchronousWorkers(Workers):
    """Makes each call in the caller's thread."""

    def send(self, call, *arguments):
        call(*arguments)


def data_path(meta: LocalMeta, reservation: QuotaReservation | None = None) -> StoreDataPath:
    service = MetaSliceService(meta, reservation)
    service.now_ns = time.time_ns  # no frames carry the leader's time here
    return StoreDataPath(MemoryStore(), service, DataSettings("vol"), threads=_SynchronousWorkers("test", 0))


def mount(
    meta: LocalMeta,
    *,
    clock: Callable[[], float] = time.monotonic,
    reservation: QuotaReservation | None = None,
    **options: object,
) -> FileSystem:
    return FileSystem(meta, data_path(meta, reservation), FileSystemOptions(**options), clock=clock, reservation=reservation)


class Kernel:
    """A fake KernelCache that records the invalidations that it receives."""

    files = None

    def __init__(self) -> None:
        self.inodes: list[tuple[int, bool]] = []
        self.entries: list[tuple[int, bytes]] = []
        self.old_sizes: list[tuple[int, int]] = []
        self.refused: list[tuple[int, int, int]] = []
        self.directories: list[int] = []
        self.remote_changes: set[int] = set()
        self.expiries = 0  # of all names

    def invalidate_inode(self, ino: int, *, data: bool, old_size: int = 0) -> None:
        self.inodes.append((ino, data))
        if old_size:
            self.old_sizes.append((ino, old_size))

    def drop_written(self, ino: int, offset: int, length: int) -> None:
        self.refused.append((ino, offset, length))

    def invalidate_entry(self, parent: int, name: bytes) -> None:
        self.entries.append((parent, name))

    def allow_caching(self, allowed: bool) -> None:
        self.may_cache = allowed

    def expire_directory(self, ino: int) -> None:
        self.directories.append(ino)

    def note_remote_change(self, ino: int) -> None:
        self.remote_changes.add(ino)

    def caches_names(self, ino: int) -> bool:
        return True

    def expire_names(self) -> None:
        self.expiries += 1

    def settled(self) -> None:
        return None

    def cleared(self, inodes: Sequence[int]) -> None:
        return None
