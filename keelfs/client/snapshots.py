"""Manages the snapshots of a directory and its schedule over a session, for the commands and the Python API."""

from __future__ import annotations

import errno
import os
from collections import Counter
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Final, Protocol

from keelfs.base.errors import FsError
from keelfs.protos import meta_pb2 as pb

#: A list counts what deletions free with so many further requests. Each covers some 70 chunks, and takes about 10 ms.
COUNTS: Final = 500
_COUNTS_OF_ONE: Final = 50


class SnapshotRequests(Protocol):
    """The part of MetaClient that snapshots need."""

    @property
    def root(self) -> int: ...
    def read(self, request: pb.Request, /) -> Awaitable[pb.Response]: ...
    def change(self, request: pb.Request, /) -> Awaitable[pb.Response]: ...


@dataclass(frozen=True, slots=True)
class SnapshotDetails:
    """A snapshot for users. `size` (bytes), `files` and `directories` describe its tree. `kept_bytes` and `kept_inodes`: the
    old versions charged to it. Deleting it frees `frees` bytes, or at least as many if `frees_more`. `period`: of its schedule.
    `former_path`: from the volume's root, if its directory was removed or moved since, or is a subdirectory in a
    recursive list; otherwise empty."""

    name: str
    created_ns: int
    size: int
    files: int
    directories: int
    kept_bytes: int
    kept_inodes: int
    frees: int
    frees_more: bool
    holds: tuple[str, ...]
    period: str
    backup: bool
    former_path: str


@dataclass(frozen=True, slots=True)
class Snapshots:
    """The snapshots at `path`, which starts at the volume's root with "/". `ino` is the directory there, or 0 if there is none.
    Methods raise FsError."""

    meta: SnapshotRequests
    cred: pb.Cred
    path: bytes
    ino: int

    async def create(self, name: bytes, period: str = "") -> int:
        """Create a snapshot, and return its number."""
        create = pb.CreateSnapshot(ino=self._directory(), name=name, path=self.path, period=period, cred=self.cred)
        return (await self.meta.change(pb.Request(create_snapshot=create))).snapshot

    async def all(self, counts: int = COUNTS, *, recursive: bool = False) -> list[SnapshotDetails]:
        """The directory's snapshots, and those of directories that were at or below the path. The oldest comes first.
        `counts`: see COUNTS. `recursive`: also those of the directories below it."""
        own = await self._list(b"", b"")
        found = {one.number: one for one in (*await self._list(self.path, b"", recursive=recursive), *own)}
        for one in sorted(found.values(), key=lambda one: one.kept_bytes):  # a large one must not leave all others uncounted
            counts -= await self._count_on(one, counts, recursive=recursive)
        return [_described(found[number]) for number in sorted(found)]

    async def details(self, name: bytes) -> SnapshotDetails:
        """Describe one snapshot, which may be a backup's, with a short count of what deleting it frees."""
        number, path = (info := await self._named(name)).number, info.path
        asked = pb.MeasureSnapshot(ino=self.ino or self.meta.root, displaced=path, number=number, cred=self.cred)
        page = (await self.meta.read(pb.Request(measure_snapshot=asked))).snapshots
        info = page[0] if page else info
        await self._count_on(info, _COUNTS_OF_ONE)
        return _described(info)

    async def _count_on(self, one: pb.SnapshotInfo, most: int, *, recursive: bool = False) -> int:
        """Add to `one.frees` with at most so many requests. Returns how many it made."""
        dropped, made = Counter({shared.slice: shared.dropped for shared in one.shared}), 0
        while one.frees_next and made < most:
            made += 1
            asked = pb.MeasureSnapshot(ino=self.ino or self.meta.root, displaced=one.path, number=one.number, cred=self.cred)
            asked.after, asked.recursive = one.frees_next, recursive
            parts = (await self.meta.read(pb.Request(measure_snapshot=asked))).snapshots
            if not parts:  # deleted meanwhile
                break
            one.frees, one.frees_next = one.frees + parts[0].frees, parts[0].frees_next
            for shared in parts[0].shared:
                dropped[shared.slice] += shared.dropped
                if dropped[shared.slice] >= shared.owners:
                    one.frees += shared.size
                    del dropped[shared.slice]
        return made

    async def delete(self, name: bytes) -> None:
        delete = pb.DeleteSnapshot(number=await self.number_of(name), cred=self.cred)
        await self.meta.change(pb.Request(delete_snapshot=delete))

    async def hold(self, name: bytes, hold: str, *, release: bool = False) -> None:
        change = pb.HoldSnapshot(number=await self.number_of(name), hold=hold, release=release, cred=self.cred)
        await self.meta.change(pb.Request(hold_snapshot=change))

    async def schedule(self) -> dict[str, int]:
        """How many snapshots the directory's schedule keeps, by period."""
        asked = pb.GetSchedule(ino=self._directory(), cred=self.cred)
        kept = (await self.meta.read(pb.Request(get_schedule=asked))).schedule
        return {period: kept.get(period, 0) for period in ("hourly", "daily", "weekly")}

    async def set_schedule(self, hourly: int, daily: int, weekly: int) -> None:
        if not all(0 <= count < 1 << 32 for count in (hourly, daily, weekly)):
            raise FsError(errno.EINVAL, "a count of snapshots is negative or too large")
        change = pb.ScheduleSnapshots(ino=self._directory(), hourly=hourly, daily=daily, weekly=weekly, cred=self.cred)
        await self.meta.change(pb.Request(schedule_snapshots=change))

    async def number_of(self, name: bytes) -> int:
        return (await self.find(name)).number

    async def find(self, name: bytes) -> pb.SnapshotInfo:
        """The directory's snapshot of this name, or else the newest of a directory that had its path. EPERM for that of a
        backup, which the servers only list."""
        if (info := await self._named(name)).backup:
            advice = "an administrator gets its files with `keelfs backup restore`, and deletes it with `keelfs backup delete`"
            raise FsError(errno.EPERM, f"{os.fsdecode(name)} is a backup's, and cannot be read or changed; {advice}")
        return info

    async def _named(self, name: bytes) -> pb.SnapshotInfo:
        for displaced in (b"", self.path) if name else ():
            for one in await self._list(displaced, name):
                if one.path == displaced:
                    return one
        raise FsError(errno.ENOENT, f"the directory has no snapshot {os.fsdecode(name)}; see `keelfs snapshot list`")

    def _directory(self) -> int:
        if not self.ino:
            raise FsError(errno.ENOENT, "there is no such directory")
        return self.ino

    async def _list(self, displaced: bytes, name: bytes, *, recursive: bool = False) -> list[pb.SnapshotInfo]:
        found, page = list[pb.SnapshotInfo](), pb.Response(eof=not (self.ino or displaced))
        while not page.eof:
            ino = self.ino or self.meta.root
            asked = pb.ListSnapshots(
                ino=ino, displaced=displaced, name=name, after=page.next_after, cred=self.cred, recursive=recursive
            )
            page = await self.meta.read(pb.Request(list_snapshots=asked))
            found += page.snapshots
        return found


def _described(one: pb.SnapshotInfo) -> SnapshotDetails:
    tree, space = (one.size, one.files, one.directories), (one.kept_bytes, one.kept_inodes, one.frees)
    name, path = os.fsdecode(one.name), os.fsdecode(one.path)
    return SnapshotDetails(
        name, one.created_ns, *tree, *space, bool(one.frees_next), tuple(one.holds), one.period, one.backup, path
    )
