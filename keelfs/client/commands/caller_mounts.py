"""Checks that no other mount hides a part of a command's directory from its caller, or makes that part read-only.

FUSE does not say through which mount a request came, and chroot removes mounts from a process's table. So the table must have
a mount that shows the directory. It then also has the mounts below that one (docs/internals/user-commands.md).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from keelfs.base.errors import ClientError, FsError, ignoring
from keelfs.base.exit_codes import ExitCode
from keelfs.base.mount_table import FS_TYPE, MountedAt, parse_mounts, table_lines
from keelfs.base.rate import CpuShare
from keelfs.base.user_namespace import id_ranges
from keelfs.client.attr import Attr
from keelfs.client.files import permission
from keelfs.client.files.renames import EntryNames, RenameTracker
from keelfs.client.junctions.volumes import AttachedVolumes
from keelfs.client.operations import Caller
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import SUBDIR_MAX, VolumeUrl
from keelfs.core.naming import DOTS
from keelfs.protos import meta_pb2 as pb

TABLE_BYTES_MAX: Final = 4 << 20
#: The kernel writes the table line by line, so a reading can miss a mount that the caller moves meanwhile. All must agree.
_READINGS: Final = 16
#: The table shows a rename only when the renaming process has run again, after our answer.
_RENAME_SHOWN_S: Final = 10.0
_ENTRIES_MAX: Final = 4096


class InnerMount(NamedTuple):
    """A mount on a file or directory of ours. A *place* is a path from the FUSE mount's root, with "/" at both ends."""

    place: str
    path: str  # as the caller names it
    hides: bool  # otherwise it shows the same files, but read-only


@dataclass(frozen=True, slots=True)
class CallerMounts:
    """The places at which a caller's mounts start, and the mounts inside them. `held`: the inode of its descriptor, or 0."""

    roots: frozenset[str] = frozenset()
    inner: frozenset[InnerMount] = frozenset()
    held: int = 0

    def read_only_part(self, place: str, ino: int) -> str:
        """The path of a mount that forbids changes in a directory, or "". Raises ClientError unless all of it is shown."""
        if not place.startswith(tuple(self.roots)) or (self.held not in (0, ino) and place != "/"):
            why = "the mount cannot verify which mounts you have at this directory"
            raise _refusal(f"{why}; repeat the command, outside any chroot or user namespace")
        found = sorted(one for one in self.inner if one.place.startswith(place) or place.startswith(one.place))
        for one in found:
            if one.hides:
                raise _refusal(f"another mount hides the files at {one.path}; name a directory that has no mount below it")
        return found[0].path if found else ""


@dataclass(slots=True)
class MountedTree:
    """What the volumes of one FUSE mount know of that mount, which fills this in as it starts."""

    volumes: AttachedVolumes | None = None
    device: str | None = None  # before Linux 6.16, only the process that has mounted knows it
    is_passed: bool = False  # another program has mounted, perhaps in another process namespace
    renames: RenameTracker = field(default_factory=RenameTracker)
    inspected_users: set[int] = field(default_factory=set)  # whose tables are being read
    listing_turns: asyncio.Lock = field(default_factory=asyncio.Lock)  # see UserSession
    #: For reading tables. All users share it, because one with subordinate IDs can pose as thousands.
    _cpu: CpuShare = field(default_factory=lambda: CpuShare(0.2))

    def cannot_see(self, caller: Caller) -> bool:
        """Whether the caller is in a process namespace that our /proc does not show."""
        return not permission.is_numbered(caller.pid) or (self.is_passed and not permission.is_identified(caller))

    async def require_at(self, place: bytes, mount: MetaClient, top: int) -> int:
        """Raise ClientError unless a place is the directory `top` of this volume. Returns the kernel's number for it."""
        names = place.split(b"/")[1:-1]
        is_plain = len(place) <= SUBDIR_MAX and place == b"/".join([b"", *names, b""]) and {b"", *DOTS}.isdisjoint(names)
        if self.volumes is not None and is_plain:
            with contextlib.suppress(FsError):  # one error for every wrong place, so that the caller learns no names
                client = self.volumes.clients()[0]
                shown = ino = client.meta.root
                for name in names:
                    shown = ino = await _child_of(client.meta, ino, name)
                    if ino in self.volumes.junctions:
                        _, client, ino = await self.volumes.reach(ino)
                if client.meta is mount and ino == top:
                    return shown
        raise _refusal("the directory was moved or removed, or the grant does not reach it; check it, or mount it again")

    async def ways_to(self, mounts: CallerMounts, place: bytes, read_s: float) -> EntryNames:
        """The entries that lead to the inner mounts. Renaming one could bring a mount into the directory at `place`.
        Raises ClientError if that may have happened since the table was read, and FsError."""
        assert self.volumes is not None
        if sum(one.place.count("/") for one in mounts.inner) > _ENTRIES_MAX:
            raise _refusal("too many other mounts are inside this one; unmount some")
        found: dict[tuple[int, bytes], int] = {}
        for one in mounts.inner:
            client = self.volumes.clients()[0]
            ino, way = client.meta.root, b"/"
            with ignoring(errno.ENOENT, errno.ENOTDIR, errno.EACCES):  # nobody renames anything there through this mount
                for name in os.fsencode(one.place).split(b"/")[1:-1]:
                    if not found.setdefault((ino, name), 0):
                        found[ino, name] = await _child_of(client.meta, ino, name)
                    ino, way = found[ino, name], way + name + b"/"
                    if ino in self.volumes.junctions:
                        if not place.startswith(way):  # no rename leaves a volume
                            break
                        _, client, ino = await self.volumes.reach(ino)
        if self.renames.may_have_moved(entries := set(found), read_s - _RENAME_SHOWN_S):
            raise _refusal("a directory that holds another mount has just been renamed; wait 15 s, and repeat the command")
        return entries

    def mounts_of(self, pid: int, fd: int) -> CallerMounts:
        """Read the mounts of a process that waits for our answer, and has the directory open as `fd`. Blocking."""
        with contextlib.suppress(OSError), self._cpu.working() as pause:
            held = descriptor_facts(pid, fd) if self.device else {}
            if "ino" not in held and not _has_fixed_mounts(pid):
                return CallerMounts()
            found = self._selected(first := _table_of(pid), held)
            for _ in range(_READINGS - 1 if found.roots else 0):
                pause()
                if (table := _table_of(pid)) != first and self._selected(table, held) != found:
                    return CallerMounts()
            return found
        return CallerMounts()

    def _selected(self, raw: bytes, held: dict[str, str]) -> CallerMounts:
        """What a table says of the descriptor's mount; if that is unknown, of all that may be ours."""
        table, inner = list(parse_mounts(table_lines(raw))), set[InnerMount]()
        own = [one for one in table if self._may_be(one)]
        if "ino" in held:
            own = [one for one in own if one.number == held["mnt_id"]]
            inner = {InnerMount(_closed(one.root), one.path, hides=False) for one in own if one.read_only}
        roots = frozenset(_closed(one.root) for one in own)
        children = defaultdict[str, list[MountedAt]](list)
        for one in table:
            children[one.parent].append(one)
        room = TABLE_BYTES_MAX  # each place repeats the root of its outer mount, which can have any length
        while own:
            outer = own.pop()
            for one in children.pop(outer.number, ()):
                if not _closed(one.path).startswith(_closed(outer.path)):  # it was moved between the two lines
                    return CallerMounts()
                place = _closed(outer.root) + _closed(one.path).removeprefix(_closed(outer.path))
                if (room := room - len(place)) < 0:
                    return CallerMounts()
                hides = (one.device, _closed(one.root)) != (outer.device, place)
                if hides or one.read_only:
                    inner.add(InnerMount(place, one.path, hides))
                if not hides:
                    own.append(one)
        return CallerMounts(roots, frozenset(inner), int(held.get("ino", 0)))

    def _may_be(self, one: MountedAt) -> bool:
        if self.device:
            return one.device == self.device
        if one.fstype == FS_TYPE and self.volumes is not None:
            with contextlib.suppress(ClientError):
                url, own = VolumeUrl.parse(one.source), self.volumes.clients()[0].meta.url
                return (url.volume, url.subdir) == (own.volume, own.subdir)
            return True  # a sidecar's mount has no URL
        return self.is_passed and one.fstype == "fuse"


async def _child_of(meta: MetaClient, parent: int, name: bytes) -> int:
    return Attr((await meta.read(pb.Request(lookup=pb.Lookup(parent=parent, name=name)))).attr).ino


def descriptor_facts(pid: int | str, fd: int) -> dict[str, str]:
    """The first fields of proc_pid_fdinfo(5); none without the right to trace the process. Raises OSError."""
    with contextlib.suppress(PermissionError), open(f"/proc/{pid}/fdinfo/{fd}", errors="replace") as file:
        lines = [line.partition(":") for line in file.read(1024).split("\n")]
        return {name: value.strip() for name, _, value in reversed(lines)}  # later lines may hold the caller's own text
    return {}


def _has_fixed_mounts(pid: int) -> bool:
    """Whether a table counts without a descriptor. In a user namespace of its own, a process can forge one. The user who runs
    this mount gains nothing by that, because it has the mount's credentials."""
    ids = permission.ids_of(pid)
    return id_ranges(pid, "uid_map") == id_ranges("self", "uid_map") or (ids is not None and ids[0] == os.geteuid())


def _table_of(pid: int) -> bytes:
    """A process's mountinfo; empty if it is too long. Raises OSError."""
    with Path(f"/proc/{pid}/mountinfo").open("rb") as file:
        raw = file.read(TABLE_BYTES_MAX)
    return raw if len(raw) < TABLE_BYTES_MAX else b""


def _closed(path: str) -> str:
    return path.rstrip("/") + "/"


def _refusal(why: str) -> ClientError:
    return ClientError(f"cannot run the command: {why}", exit_code=ExitCode.DENIED)
