"""Permission checks that the kernel does not make.

There are three. When a create finds an existing file, the kernel has checked only the directory. So permission bits are checked
here; for a file that may have an ACL the server is asked, with the caller's groups. And inode flags are unknown to the kernel
of a FUSE mount. Before a change of permissions, it checks the owner and group that it has cached, however old they are. So
`check_owner` checks again. Everything else is checked by default_permissions.

Privileges are capabilities in the user namespace of this process, which is that of the mount. The uid of a request does not
show them: root may have dropped capabilities, and other users may have some. A process in a user namespace of its own has all
capabilities there, and they count only in `check_owner`. What /proc shows of a caller is reliable while it waits for our
answer: its process number cannot be reused, and its credentials cannot change.
"""

from __future__ import annotations

import errno
import os
import stat
from functools import cache, cached_property
from pathlib import Path
from typing import Final

from keelfs.base.errors import FsError
from keelfs.base.mount_table import FS_TYPE, parse_mounts, table_lines
from keelfs.base.user_namespace import IdRange, id_ranges
from keelfs.client.attr import Attr, inode_flags_of
from keelfs.client.operations import APPEND_FL, FATTR_GID, FATTR_MODE, FATTR_UID, IMMUTABLE_FL, AttrChanges, Caller
from keelfs.protos import meta_pb2 as pb

CAP_CHOWN: Final = 0
CAP_DAC_OVERRIDE: Final = 1
CAP_FOWNER: Final = 3
CAP_FSETID: Final = 4
CAP_LINUX_IMMUTABLE: Final = 9
CAP_SYS_ADMIN: Final = 21
CAP_MKNOD: Final = 27
CAP_SETFCAP: Final = 31
_WANTED = {os.O_RDONLY: 4, os.O_WRONLY: 2, os.O_RDWR: 6}


def _status_of(pid: int) -> dict[str, str]:
    """The fields of /proc/PID/status. Empty if the process is gone or not visible."""
    if not is_numbered(pid):
        return {}
    try:
        status = Path(f"/proc/{pid}/status").read_text(errors="replace")
    except OSError:
        return {}
    return dict(line.split(":", 1) for line in status.splitlines() if ":" in line)


def is_numbered(pid: int) -> bool:
    """Whether a request's process number is valid in our /proc. It is 0 for a caller outside the mount's process namespace."""
    return pid != 0 and _sees_callers()


@cache
def _sees_callers() -> bool:
    """Whether /proc uses the same process numbers as requests. It does not if it was mounted in another process namespace: a
    caller's number would then be that of another process."""
    try:
        status = Path("/proc/self/status").read_text()
    except OSError:
        return False
    numbers = next((line.split()[1:] for line in status.splitlines() if line.startswith("NSpid:")), [])
    return numbers == [str(os.getpid())]


def groups_of(pid: int) -> frozenset[int]:
    """The supplementary groups of a process. Empty if they are not known."""
    return _groups_in(_status_of(pid))


def ids_of(pid: int) -> tuple[int, int] | None:
    """The uid and gid with which a process uses files. None if it is not visible, or a kernel thread: nfsd acts for others."""
    status = _status_of(pid)
    if not status or int(status.get("Kthread", "0")):
        return None
    return int(status["Uid"].split()[3]), int(status["Gid"].split()[3])


def _in_volume(groups: frozenset[int], caller: Caller) -> frozenset[int]:
    """The numbers that the groups of a caller's process have in the volume."""
    if (ids := caller.id_map) is None:
        return groups
    return frozenset(gid - ids.first_gid for gid in groups if 0 <= gid - ids.first_gid < ids.size)


def _groups_in(status: dict[str, str]) -> frozenset[int]:
    return frozenset(int(word) for word in status.get("Groups", "").split() if word.isdigit())


def _capabilities_in(status: dict[str, str]) -> int:
    return int(status.get("CapEff", "0"), 16)


def capabilities_of(pid: int) -> int:
    """The effective capabilities of a process, one bit each. 0 if it is not visible or in another user namespace."""
    capabilities = _capabilities_in(_status_of(pid))
    return capabilities if capabilities and shares_user_namespace(pid) else 0


def shares_user_namespace(pid: int) -> bool:
    """Whether a process is in our user namespace."""
    try:
        return os.readlink(f"/proc/{pid}/ns/user") == os.readlink("/proc/self/ns/user")
    except PermissionError:  # normal for a mount that is not root, as in a mount pod
        return os.geteuid() != 0 and _has_all_users(pid)
    except OSError:
        return False


def _has_all_users(pid: int) -> bool:
    """Whether a process is in the first user namespace, or in one that only the machine's root can have made."""
    return id_ranges(pid, "uid_map") == [IdRange(0, 0, 2**32 - 1)]


def is_capable(caller: Caller, capability: int) -> bool:
    """Whether the request has this capability."""
    return bool(capabilities_of(caller.pid) >> capability & 1) or is_lent_root(caller)


def _maps(pid: int, table: str, number: int) -> bool:
    """Whether a process in another user namespace has one of our IDs in its uid_map or gid_map (user_namespaces(7))."""
    return any(0 <= number - one.outside < one.size for one in id_ranges(pid, table) or ())


class _Process:
    """The groups and capabilities of a caller. Its status is read once, and only if the request does not give the answer."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    @cached_property
    def _status(self) -> dict[str, str]:
        return _status_of(self._caller.pid)

    def is_borrowing(self) -> bool:
        """Whether the request has another uid than the process. overlayfs, for example, lends credentials. An ID map has the
        same effect, and must give no capabilities."""
        return self._caller.id_map is None and self._status.get("Uid", "").split()[3:] not in ([], [str(self._caller.uid)])

    def in_group(self, gid: int, *, if_invisible: bool) -> bool:
        """Whether the caller is a member. `if_invisible` is the answer for a supplementary group of a process that /proc does
        not show. The kernel has then made the only check, and perhaps with a group that the file no longer has."""
        return gid == self._caller.gid or (
            gid in _in_volume(_groups_in(self._status), self._caller) if self._status else if_invisible
        )

    def is_capable_over(self, capability: int, uid: int, gid: int | None = None) -> bool:
        """Whether the caller has the capability in a user namespace that maps these IDs. Borrowed credentials have all
        capabilities, and a process that is not visible has none."""
        pid = self._caller.pid
        if not (self.is_borrowing() or _capabilities_in(self._status) >> capability & 1):
            return False
        if (ids := self._caller.id_map) is not None:
            if max(uid, gid or 0) >= ids.size:
                return False
            uid, gid = uid + ids.first_uid, None if gid is None else gid + ids.first_gid
        return shares_user_namespace(pid) or (_maps(pid, "uid_map", uid) and (gid is None or _maps(pid, "gid_map", gid)))


def check_owner(attr: Attr, changes: AttrChanges | None, caller: Caller) -> pb.OwnerCheck:
    """Check a change of the owner, the group, the mode, the times or (no `changes`) an ACL by the rules of Linux. Raises
    FsError (EPERM), or returns what the service must compare."""
    known, process = attr.fields, _Process(caller)
    valid = FATTR_MODE if changes is None else changes.valid
    mode = changes.mode if changes is not None and valid & FATTR_MODE else known.mode
    uid = changes.uid if changes is not None and valid & FATTR_UID else known.uid
    gid = changes.gid if changes is not None and valid & FATTR_GID else known.gid
    is_owner, is_chown = caller.uid == known.uid, bool(valid & (FATTR_UID | FATTR_GID))
    if is_chown:
        is_allowed = is_owner and uid == known.uid and (gid == known.gid or process.in_group(gid, if_invisible=True))
        is_allowed = is_allowed or process.is_capable_over(CAP_CHOWN, known.uid, known.gid)
    else:
        is_allowed = is_owner or process.is_capable_over(CAP_FOWNER, known.uid)
    if not is_allowed:
        raise FsError(errno.EPERM, f"inode {attr.ino} belongs to {known.uid}:{known.gid}, so uid {caller.uid} may not do this")
    if not mode & stat.S_ISGID or not (is_chown or valid & FATTR_MODE):
        return pb.OwnerCheck(uid=known.uid, gid=known.gid if is_chown else None)
    keeps = process.in_group(gid if valid & FATTR_MODE else known.gid, if_invisible=stat.S_ISDIR(known.mode))
    keeps = keeps or process.is_capable_over(CAP_FSETID, known.uid, known.gid)
    return pb.OwnerCheck(uid=known.uid, gid=known.gid, clears_setgid=not keeps)


def keeps_set_id(caller: Caller) -> bool:
    """Whether a file stays set-id when the caller writes to it. Borrowed credentials do not count: otherwise every user who
    writes through overlayfs would be treated as root."""
    return bool(capabilities_of(caller.pid) >> CAP_FSETID & 1)


def keeps_setgid(attr: Attr, caller: Caller) -> bool:
    """Whether a file stays setgid when the caller changes its permissions (chmod(2)). This is for a driver that does not
    learn the kernel's verdict."""
    gid = attr.fields.gid
    return caller.gid == gid or gid in _in_volume(groups_of(caller.pid), caller) or is_capable(caller, CAP_FSETID)


def is_lent_root(caller: Caller) -> bool:
    """Whether the request comes from root, but the process does not run as root."""
    return caller.uid == 0 and _Process(caller).is_borrowing()


def has_only_mounts(pid: int, *, id_mapped: bool, bytes_max: int = -1) -> bool | None:
    """Whether a process's KeelFS mounts are all ID-mapped, or all not. False if /proc shows none, and None if its table
    reaches `bytes_max`."""
    try:
        with open(f"/proc/{pid}/mountinfo", "rb") as file:
            if len(raw := file.read(bytes_max)) == bytes_max:
                return None
        found = parse_mounts(table_lines(raw), FS_TYPE)
        return {"idmapped" in one.options for one in found if one.fstype == FS_TYPE} == {id_mapped}
    except OSError:
        return False


def is_identified(caller: Caller) -> bool:
    """Whether /proc shows the caller, with the IDs of its request. Only then are its groups and capabilities known. With the
    option `idmap`, those IDs are a guess, which is certain only if the process has no ID-mapped mount."""
    if ids_of(caller.pid) != (caller.uid, caller.gid):  # first: it refuses those who can make their own table long
        return False
    return caller.id_map is None or bool(has_only_mounts(caller.pid, id_mapped=False))


def overrides_permissions(caller: Caller) -> bool:
    """Whether the caller has all the capabilities over files that the servers assume for uid 0."""
    held = capabilities_of(caller.pid)
    return all(held >> one & 1 for one in (CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_FOWNER, CAP_FSETID))


def may_copy_everything(caller: Caller) -> bool:
    """Whether the caller could create device nodes, immutable files, and `trusted` and `security` attributes."""
    held = capabilities_of(caller.pid)
    return all(held >> one & 1 for one in (CAP_MKNOD, CAP_LINUX_IMMUTABLE, CAP_SYS_ADMIN, CAP_SETFCAP))


def flags_allow(attr: Attr, flags: int) -> bool:
    """Whether the inode's flags allow this open: an immutable file only for reading, an append-only one also for appending."""
    fixed = inode_flags_of(attr)
    if not fixed or flags & (os.O_ACCMODE | os.O_TRUNC) == os.O_RDONLY:
        return True
    if fixed & APPEND_FL and (not flags & os.O_APPEND or flags & os.O_TRUNC):
        return False
    return not fixed & IMMUTABLE_FL


def wanted_by(flags: int) -> int:
    """The permissions that an open with these flags needs: r 4, w 2."""
    return _WANTED.get(flags & os.O_ACCMODE, 6) | (2 if flags & os.O_TRUNC else 0)


def enforced_cred(caller: Caller) -> pb.Cred:
    """The caller with all its groups, for checks by the server."""
    groups = caller.groups or sorted(_in_volume(groups_of(caller.pid), caller))
    return pb.Cred(uid=caller.uid, gid=caller.gid, groups=groups)


def may_open(attr: Attr, flags: int, caller: Caller) -> bool:
    """Whether the caller may open the file with these flags, by its permission bits."""
    wanted = wanted_by(flags)
    fields = attr.fields
    if caller.uid == fields.uid:
        granted = fields.mode >> 6
    elif caller.gid == fields.gid or fields.gid in _in_volume(groups_of(caller.pid), caller):
        granted = fields.mode >> 3
    else:
        granted = fields.mode
    if granted & wanted == wanted:
        return True
    if caller.id_map is not None:
        return _Process(caller).is_capable_over(CAP_DAC_OVERRIDE, fields.uid, fields.gid)
    return is_capable(caller, CAP_DAC_OVERRIDE)
