"""Checks that no other mount hides a part of a command's directory from its caller, or makes that part read-only.

FUSE does not report through which mount a request came, and chroot hides mounts from a process's mount table. So the check
requires that the caller's mount table has a mount that contains the directory. Such a table also lists all mounts below the
directory (docs/internals/user-commands.md).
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
#: The kernel generates the table line by line, so one read can miss a mount that the caller moves meanwhile. The table is
#: therefore read this many times, and all results must agree.
_READINGS: Final = 16
#: How long a rename may take to appear in the table. It appears only when the renaming process runs again after our answer.
_RENAME_SHOWN_S: Final = 10.0
_ENTRIES_MAX: Final = 4096


class InnerMount(NamedTuple):
    """Another mount inside this FUSE mount. A *place* is a path from the FUSE mount's root, with "/" at both ends."""

    place: str
    path: str  # the mountpoint, as the caller sees it
    hides: bool  # if false, the mount shows the same files, but read-only


@dataclass(frozen=True, slots=True)
class CallerMounts:
    """A caller's view of this FUSE mount.

    The caller may have several bind mounts of this file system. `roots` has the place of each one's root, and `inner` the other
    mounts inside them. `held` is the inode that the caller's descriptor refers to, or 0 if that is unknown.
    """

    roots: frozenset[str] = frozenset()
    inner: frozenset[InnerMount] = frozenset()
    held: int = 0

    def read_only_part(self, place: str, ino: int) -> str:
        """Return the path of a read-only mount that overlaps the directory, or "" if there is none.

        Raises ClientError unless the caller can see the whole directory.
        """
        if not place.startswith(tuple(self.roots)) or (self.held not in (0, ino) and place != "/"):
            reason = "the mount cannot verify which mounts you have at this directory"
            raise _refusal(f"{reason}; repeat the command, outside any chroot or user namespace")
        overlapping = sorted(mount for mount in self.inner if mount.place.startswith(place) or place.startswith(mount.place))
        for mount in overlapping:
            if mount.hides:
                raise _refusal(f"another mount hides the files at {mount.path}; name a directory that has no mount below it")
        return overlapping[0].path if overlapping else ""


@dataclass(slots=True)
class MountedTree:
    """The state that all volumes of one FUSE mount share for commands. The mount fills it in at startup."""

    volumes: AttachedVolumes | None = None
    # The mount's device number. Before Linux 6.16, it is unknown if another program has mounted the descriptor.
    device: str | None = None
    is_passed: bool = False  # the descriptor was mounted by another program, perhaps in another PID namespace
    renames: RenameTracker = field(default_factory=RenameTracker)
    inspected_users: set[int] = field(default_factory=set)  # the users whose mount tables are being read
    listing_turns: asyncio.Lock = field(default_factory=asyncio.Lock)  # see UserSession
    #: Limits the CPU time for reading mount tables. All users share one limit, because a user with subordinate IDs can pose as
    #: thousands of users.
    _cpu: CpuShare = field(default_factory=lambda: CpuShare(0.2))

    def cannot_see(self, caller: Caller) -> bool:
        """Whether the caller is in a process namespace that our /proc does not show."""
        return not permission.is_valid_pid(caller.pid) or (self.is_passed and not permission.is_identified(caller))

    async def require_at(self, place: bytes, mount: MetaClient, top: int) -> int:
        """Check that `place` resolves to the directory `top` of the volume of `mount`, or raise ClientError.

        Returns the inode number under which the kernel knows that directory.
        """
        names = place.split(b"/")[1:-1]
        is_plain = len(place) <= SUBDIR_MAX and place == b"/".join([b"", *names, b""]) and {b"", *DOTS}.isdisjoint(names)
        if self.volumes is not None and is_plain:
            # Every wrong place gives the same error, so that the caller cannot probe for names.
            with contextlib.suppress(FsError):
                client = self.volumes.clients()[0]
                kernel_ino = ino = client.meta.root
                for name in names:
                    kernel_ino = ino = await _child_of(client.meta, ino, name)
                    if ino in self.volumes.junctions:
                        _, client, ino = await self.volumes.reach(ino)
                if client.meta is mount and ino == top:
                    return kernel_ino
        raise _refusal("the directory was moved or removed, or the grant does not reach it; check it, or mount it again")

    async def entries_leading_to(self, mounts: CallerMounts, place: bytes, read_s: float) -> EntryNames:
        """Return the directory entries on the paths to the inner mounts.

        Renaming such an entry could move a mount into `place`. Raises ClientError if one may have been renamed since `read_s`,
        when the mount table was read. Lookups can raise FsError.
        """
        assert self.volumes is not None
        if sum(mount.place.count("/") for mount in mounts.inner) > _ENTRIES_MAX:
            raise _refusal("too many other mounts are inside this one; unmount some")
        children: dict[tuple[int, bytes], int] = {}
        for mount in mounts.inner:
            client = self.volumes.clients()[0]
            ino, prefix = client.meta.root, b"/"
            with ignoring(errno.ENOENT, errno.ENOTDIR, errno.EACCES):  # nothing there can be renamed through this mount
                for name in os.fsencode(mount.place).split(b"/")[1:-1]:
                    if not children.setdefault((ino, name), 0):
                        children[ino, name] = await _child_of(client.meta, ino, name)
                    ino, prefix = children[ino, name], prefix + name + b"/"
                    if ino in self.volumes.junctions:
                        if not place.startswith(prefix):  # a rename cannot cross volumes
                            break
                        _, client, ino = await self.volumes.reach(ino)
        if self.renames.may_have_moved(entries := set(children), read_s - _RENAME_SHOWN_S):
            raise _refusal("a directory that holds another mount has just been renamed; wait 15 s, and repeat the command")
        return entries

    def mounts_of(self, pid: int, fd: int) -> CallerMounts:
        """Read the mounts of a process that waits for our answer, and has the directory open as `fd`. Blocking."""
        with contextlib.suppress(OSError), self._cpu.working() as pause:
            fdinfo = read_fdinfo(pid, fd) if self.device else {}
            if "ino" not in fdinfo and not _has_fixed_mounts(pid):
                return CallerMounts()
            first_table = _table_of(pid)
            mounts = self._parse_table(first_table, fdinfo)
            for _ in range(_READINGS - 1 if mounts.roots else 0):
                pause()
                if (table := _table_of(pid)) != first_table and self._parse_table(table, fdinfo) != mounts:
                    return CallerMounts()
            return mounts
        return CallerMounts()

    def _parse_table(self, raw: bytes, fdinfo: dict[str, str]) -> CallerMounts:
        """Extract the descriptor's mount and the mounts inside it from a mount table.

        If `fdinfo` does not identify that mount, use every mount that may be ours.
        """
        table = list(parse_mounts(table_lines(raw)))
        inner = set[InnerMount]()
        own_mounts = [mount for mount in table if self._may_be_ours(mount)]
        if "ino" in fdinfo:
            own_mounts = [mount for mount in own_mounts if mount.number == fdinfo["mnt_id"]]
            inner = {InnerMount(_with_slash(mount.root), mount.path, hides=False) for mount in own_mounts if mount.read_only}
        roots = frozenset(_with_slash(mount.root) for mount in own_mounts)
        children = defaultdict[str, list[MountedAt]](list)
        for mount in table:
            children[mount.parent].append(mount)
        # Limit the total length of the places. Each repeats the root of its outer mount, so together they could be far longer
        # than the table.
        remaining_bytes = TABLE_BYTES_MAX
        while own_mounts:
            outer = own_mounts.pop()
            for mount in children.pop(outer.number, ()):
                if not _with_slash(mount.path).startswith(_with_slash(outer.path)):  # moved while the table was read
                    return CallerMounts()
                place = _with_slash(outer.root) + _with_slash(mount.path).removeprefix(_with_slash(outer.path))
                if (remaining_bytes := remaining_bytes - len(place)) < 0:
                    return CallerMounts()
                hides = (mount.device, _with_slash(mount.root)) != (outer.device, place)
                if hides or mount.read_only:
                    inner.add(InnerMount(place, mount.path, hides))
                if not hides:
                    own_mounts.append(mount)
        return CallerMounts(roots, frozenset(inner), int(fdinfo.get("ino", 0)))

    def _may_be_ours(self, mount: MountedAt) -> bool:
        if self.device:
            return mount.device == self.device
        if mount.fstype == FS_TYPE and self.volumes is not None:
            with contextlib.suppress(ClientError):
                url, own_url = VolumeUrl.parse(mount.source), self.volumes.clients()[0].meta.url
                return (url.volume, url.subdir) == (own_url.volume, own_url.subdir)
            return True  # a sidecar's mount has no URL
        return self.is_passed and mount.fstype == "fuse"


async def _child_of(meta: MetaClient, parent: int, name: bytes) -> int:
    return Attr((await meta.read(pb.Request(lookup=pb.Lookup(parent=parent, name=name)))).attr).ino


def read_fdinfo(pid: int | str, fd: int) -> dict[str, str]:
    """Return the first fields of proc_pid_fdinfo(5), or {} without permission to trace the process. Raises OSError."""
    with contextlib.suppress(PermissionError), open(f"/proc/{pid}/fdinfo/{fd}", errors="replace") as file:
        lines = [line.partition(":") for line in file.read(1024).split("\n")]
        # The first occurrence of a field wins, because later lines may contain text that the caller controls.
        return {name: value.strip() for name, _, value in reversed(lines)}
    return {}


def _has_fixed_mounts(pid: int) -> bool:
    """Return whether a process's mount table can be trusted without checking a descriptor.

    A process in its own user namespace can forge its table. The user who runs this mount is trusted anyway, because that user
    already has the mount's credentials.
    """
    ids = permission.ids_of(pid)
    return id_ranges(pid, "uid_map") == id_ranges("self", "uid_map") or (ids is not None and ids[0] == os.geteuid())


def _table_of(pid: int) -> bytes:
    """A process's mountinfo; empty if it is too long. Raises OSError."""
    with Path(f"/proc/{pid}/mountinfo").open("rb") as file:
        raw = file.read(TABLE_BYTES_MAX)
    return raw if len(raw) < TABLE_BYTES_MAX else b""


def _with_slash(path: str) -> str:
    return path.rstrip("/") + "/"


def _refusal(reason: str) -> ClientError:
    return ClientError(f"cannot run the command: {reason}", exit_code=ExitCode.DENIED)
