"""An in-process mount of a volume that has a quota."""

from __future__ import annotations

import os

from keelfs.client.files.quota_reservation import UNIT, QuotaReservation
from keelfs.core.entry import QUOTA_DIRECTORY, SetQuota
from keelfs.core.model import Limits
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, mount
from tests.kit.client.manual_threads import ManualClock


class Mounted:
    """A mount with a quota of `limit` bytes on its root. If `limit` is None, only an unrelated directory has a quota."""

    def __init__(self, limit: int | None) -> None:
        self.meta = LocalMeta()
        self.clock = ManualClock()
        self.reservation = QuotaReservation(self.meta, self.clock)
        self.fs = mount(self.meta, reservation=self.reservation)
        if limit is None:
            self.limit(UNIT, self.meta.foreign(mkdir=pb.MkDir(parent=ROOT, name=b"limited")).inode.ino)
        else:
            self.limit(limit)

    def limit(self, size: int, directory: int = ROOT) -> None:
        self.meta.apply(SetQuota(self.meta.volume, QUOTA_DIRECTORY, directory, Limits(bytes=size)))

    @property
    def reserved(self) -> int:
        return self.meta.leader.tables.reservations.held

    async def open(self, name: bytes) -> tuple[int, int]:
        attr, opened = await self.fs.io.create(ROOT, name, 0o644, 0, os.O_RDWR | os.O_CREAT, USER)
        return attr.ino, opened.fh

    async def write(self, file: tuple[int, int], offset: int, size: int) -> int:
        return await answer(self.fs.io.write(*file, offset, memoryview(bytes(size)), False))

    async def close(self, file: tuple[int, int]) -> None:
        await answer(self.fs.locks.flush(*file, 0))
        self.fs.locks.release(*file)
        await self.fs.cache.settled()
