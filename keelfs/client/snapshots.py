"""Manages a directory's snapshots and snapshot schedule over a session, for the commands and the Python API."""

from __future__ import annotations

import errno
import os
from collections import Counter
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Final, Protocol

from keelfs.base.errors import FsError
from keelfs.protos import meta_pb2 as pb

#: How many extra requests a listing may send to measure the space that deleting each snapshot would free. A request covers
#: about 70 chunks, and takes about 10 ms.
COUNTS: Final = 500
_COUNTS_FOR_DETAILS: Final = 50


class SnapshotRequests(Protocol):
    """The part of MetaClient that snapshots need."""

    @property
    def root(self) -> int: ...
    def read(self, request: pb.Request, /) -> Awaitable[pb.Response]: ...
    def change(self, request: pb.Request, /) -> Awaitable[pb.Response]: ...


@dataclass(frozen=True, slots=True)
class SnapshotDetails:
    """The description of a snapshot for users.

    - `size` (in bytes), `files` and `directories` describe its tree.
    - `kept_bytes` and `kept_inodes` count the old versions that are charged to it.
    - `frees` is the number of bytes that deleting it would free. If `frees_more` is set, this is only a lower bound.
    - `period` is the period of the schedule that created it.
    - `former_path` is the path that the snapshot's directory had, from the volume's root. It is set only if that directory has
      since been removed or moved, or is a subdirectory in a recursive listing.
    """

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
    """The snapshots of one directory. Methods raise FsError.

    `path` is the directory's absolute path in the volume. `ino` is its inode number, or 0 if it does not exist.
    """

    meta: SnapshotRequests
    cred: pb.Cred
    path: bytes
    ino: int

    async def create(self, name: bytes, period: str = "") -> int:
        """Create a snapshot, and return its number."""
        create = pb.CreateSnapshot(ino=self._directory(), name=name, path=self.path, period=period, cred=self.cred)
        return (await self.meta.change(pb.Request(create_snapshot=create))).snapshot

    async def all(self, counts: int = COUNTS, *, recursive: bool = False) -> list[SnapshotDetails]:
        """List the directory's snapshots, and those of directories that used to be at or below its path, oldest first.

        `counts` limits the requests that measure `frees` (see COUNTS). `recursive` includes the snapshots of subdirectories.
        """
        own_snapshots = await self._list(b"", b"")
        displaced = await self._list(self.path, b"", recursive=recursive)
        by_number = {info.number: info for info in (*displaced, *own_snapshots)}
        # Start with the smallest, so that one large snapshot cannot use up the requests of all others.
        for info in sorted(by_number.values(), key=lambda info: info.kept_bytes):
            counts -= await self._measure_frees(info, counts, recursive=recursive)
        return [_details_of(by_number[number]) for number in sorted(by_number)]

    async def details(self, name: bytes) -> SnapshotDetails:
        """Describe one snapshot, which may belong to a backup. Only a few requests are spent on measuring `frees`."""
        info = await self._named(name)
        number, path = info.number, info.path
        request = pb.MeasureSnapshot(ino=self.ino or self.meta.root, displaced=path, number=number, cred=self.cred)
        page = (await self.meta.read(pb.Request(measure_snapshot=request))).snapshots
        info = page[0] if page else info
        await self._measure_frees(info, _COUNTS_FOR_DETAILS)
        return _details_of(info)

    async def _measure_frees(self, info: pb.SnapshotInfo, requests_max: int, *, recursive: bool = False) -> int:
        """Continue to measure `info.frees`, with at most `requests_max` requests. Return the number of requests sent."""
        dropped = Counter({shared.slice: shared.dropped for shared in info.shared})
        request_count = 0
        while info.frees_next and request_count < requests_max:
            request_count += 1
            request = pb.MeasureSnapshot(
                ino=self.ino or self.meta.root, displaced=info.path, number=info.number, cred=self.cred
            )
            request.after, request.recursive = info.frees_next, recursive
            parts = (await self.meta.read(pb.Request(measure_snapshot=request))).snapshots
            if not parts:  # deleted meanwhile
                break
            info.frees, info.frees_next = info.frees + parts[0].frees, parts[0].frees_next
            for shared in parts[0].shared:
                dropped[shared.slice] += shared.dropped
                if dropped[shared.slice] >= shared.owners:
                    info.frees += shared.size
                    del dropped[shared.slice]
        return request_count

    async def delete(self, name: bytes) -> None:
        delete = pb.DeleteSnapshot(number=await self.number_of(name), cred=self.cred)
        await self.meta.change(pb.Request(delete_snapshot=delete))

    async def hold(self, name: bytes, hold: str, *, release: bool = False) -> None:
        change = pb.HoldSnapshot(number=await self.number_of(name), hold=hold, release=release, cred=self.cred)
        await self.meta.change(pb.Request(hold_snapshot=change))

    async def schedule(self) -> dict[str, int]:
        """How many snapshots the directory's schedule keeps, by period."""
        request = pb.GetSchedule(ino=self._directory(), cred=self.cred)
        schedule = (await self.meta.read(pb.Request(get_schedule=request))).schedule
        return {period: schedule.get(period, 0) for period in ("hourly", "daily", "weekly")}

    async def set_schedule(self, hourly: int, daily: int, weekly: int) -> None:
        if not all(0 <= count < 1 << 32 for count in (hourly, daily, weekly)):
            raise FsError(errno.EINVAL, "a count of snapshots is negative or too large")
        change = pb.ScheduleSnapshots(ino=self._directory(), hourly=hourly, daily=daily, weekly=weekly, cred=self.cred)
        await self.meta.change(pb.Request(schedule_snapshots=change))

    async def number_of(self, name: bytes) -> int:
        return (await self.find(name)).number

    async def find(self, name: bytes) -> pb.SnapshotInfo:
        """Return the directory's snapshot with this name.

        If there is none, return the newest snapshot of that name whose directory used to be at the same path. Raises EPERM if
        the snapshot belongs to a backup, because such snapshots can only be listed.
        """
        if (info := await self._named(name)).backup:
            advice = "an administrator gets its files with `keelfs backup restore`, and deletes it with `keelfs backup delete`"
            raise FsError(errno.EPERM, f"{os.fsdecode(name)} belongs to a backup, and cannot be read or changed; {advice}")
        return info

    async def _named(self, name: bytes) -> pb.SnapshotInfo:
        for displaced in (b"", self.path) if name else ():
            for info in await self._list(displaced, name):
                if info.path == displaced:
                    return info
        raise FsError(errno.ENOENT, f"the directory has no snapshot {os.fsdecode(name)}; see `keelfs snapshot list`")

    def _directory(self) -> int:
        if not self.ino:
            raise FsError(errno.ENOENT, "there is no such directory")
        return self.ino

    async def _list(self, displaced: bytes, name: bytes, *, recursive: bool = False) -> list[pb.SnapshotInfo]:
        snapshots = list[pb.SnapshotInfo]()
        page = pb.Response(eof=not (self.ino or displaced))
        while not page.eof:
            ino = self.ino or self.meta.root
            request = pb.ListSnapshots(
                ino=ino, displaced=displaced, name=name, after=page.next_after, cred=self.cred, recursive=recursive
            )
            page = await self.meta.read(pb.Request(list_snapshots=request))
            snapshots += page.snapshots
        return snapshots


def _details_of(info: pb.SnapshotInfo) -> SnapshotDetails:
    tree, space = (info.size, info.files, info.directories), (info.kept_bytes, info.kept_inodes, info.frees)
    name, path = os.fsdecode(info.name), os.fsdecode(info.path)
    return SnapshotDetails(
        name, info.created_ns, *tree, *space, bool(info.frees_next), tuple(info.holds), info.period, info.backup, path
    )
