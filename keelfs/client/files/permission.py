"""Permission checks that the kernel does not make.

There are three. When a create finds an existing file, the kernel has checked only the directory. So permission bits are checked
here; for a file that may have an ACL the server is asked, with the caller's groups. And inode flags are unknown to the kernel
of a FUSE mount. Before a change of permissions, it checks the owner and group that it has cached, however old they are. So the
service checks them again. Everything else is checked by default_permissions.

Privileges are capabilities in the user namespace of this process, which is that of the mount. The uid of a request does not
show them: root may have dropped capabilities, and other users may have some. A process in a user namespace of its own has all
capabilities there, and they do not count here. What /proc shows of a caller is reliable while it waits for our answer: its
process number cannot be reused, and its credentials cannot change.
"""

from __future__ import annotations

import os
from collections.abc import Set
from functools import cache
from pathlib import Path
from typing import Final

from keelfs.client.attr import Attr, inode_flags_of
from keelfs.client.operations import APPEND_FL, IMMUTABLE_FL, Caller
from keelfs.protos import meta_pb2 as pb

CAP_CHOWN: Final = 0
CAP_DAC_OVERRIDE: Final = 1
CAP_FOWNER: Final = 3
CAP_FSETID: Final = 4
CAP_LINUX_IMMUTABLE: Final = 9
CAP_SYS_ADMIN: Final = 21
_WANTED = {os.O_RDONLY: 4, os.O_WRONLY: 2, os.O_RDWR: 6}


def _status_of(pid: int) -> dict[str, str]:
    """The fields of /proc/PID/status. Empty if the process is gone or not visible."""
    if pid == 0 or not _sees_callers():
        return {}
    try:
        status = Path(f"/proc/{pid}/status").read_text(errors="replace")
    except OSError:
        return {}
    return dict(line.split(":", 1) for line in status.splitlines() if ":" in line)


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
    return frozenset(int(word) for word in _status_of(pid).get("Groups", "").split() if word.isdigit())


def capabilities_of(pid: int) -> int:
    """The effective capabilities of a process, one bit each. 0 if it is not visible or in another user namespace."""
    capabilities = int(_status_of(pid).get("CapEff", "0"), 16)
    if not capabilities:
        return 0
    try:
        return capabilities if os.readlink(f"/proc/{pid}/ns/user") == os.readlink("/proc/self/ns/user") else 0
    except PermissionError:  # normal for a mount that is not root, as in a mount pod
        return capabilities if os.geteuid() != 0 and _has_all_users(pid) else 0
    except OSError:
        return 0


def _has_all_users(pid: int) -> bool:
    """Whether a process is in the first user namespace, or in one that only the machine's root can have made."""
    try:
        return Path(f"/proc/{pid}/uid_map").read_text().split() == ["0", "0", str(2**32 - 1)]
    except OSError:
        return False


def is_capable(caller: Caller, capability: int) -> bool:
    """Whether the request has this capability."""
    return bool(capabilities_of(caller.pid) >> capability & 1) or is_lent_root(caller)


def is_privileged_over(uid: int, caller: Caller, capability: int) -> bool:
    """Whether the request has this capability in a user namespace that maps the uid (user_namespaces(7)). Credentials that the
    process has borrowed, as from overlayfs, count as capable. False if the process is not visible."""
    status = _status_of(caller.pid)
    is_borrowed = status.get("Uid", "").split()[3:] not in ([], [str(caller.uid)])
    if not (is_borrowed or int(status.get("CapEff", "0"), 16) >> capability & 1):
        return False
    try:
        lines = Path(f"/proc/{caller.pid}/uid_map").read_text().splitlines()
    except OSError:
        return False
    # The second column has this process's IDs, unless the caller is in the same namespace.
    ranges = [[int(word) for word in line.split()] for line in lines]
    return is_capable(caller, capability) or any(first <= uid < first + count for _, first, count in ranges)


def owner_cred(attr: Attr, caller: Caller, capability: int, gids: Set[int]) -> pb.Cred | None:
    """The credentials with which the service repeats the kernel's check of the owner, and of the membership in `gids`. None: a
    capability allows the change. If the caller's groups are not visible, the kernel's word counts for them."""
    is_owner = caller.uid == attr.fields.uid
    if (gids or not is_owner) and is_privileged_over(attr.fields.uid, caller, capability):
        return None
    groups = gids & groups_of(caller.pid) if gids and _status_of(caller.pid) else gids
    return pb.Cred(uid=caller.uid, gid=caller.gid, groups=sorted(groups), enforce=True)


def keeps_set_id(caller: Caller) -> bool:
    """Whether a file stays set-id when the caller writes to it. Borrowed credentials do not count: otherwise every user who
    writes through overlayfs would be treated as root."""
    return bool(capabilities_of(caller.pid) >> CAP_FSETID & 1)


def keeps_setgid(attr: Attr, caller: Caller) -> bool:
    """Whether a file stays setgid when the caller changes its permissions (chmod(2))."""
    gid = attr.fields.gid
    return caller.gid == gid or gid in groups_of(caller.pid) or is_capable(caller, CAP_FSETID)


def is_lent_root(caller: Caller) -> bool:
    """Whether the request comes from root, but the process does not run as root. overlayfs, for example, lends credentials."""
    if caller.uid != 0:
        return False
    uids = _status_of(caller.pid).get("Uid", "").split()
    return len(uids) == 4 and uids[3] != "0"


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
    return pb.Cred(uid=caller.uid, gid=caller.gid, groups=caller.groups or sorted(groups_of(caller.pid)), enforce=True)


def may_open(attr: Attr, flags: int, caller: Caller) -> bool:
    """Whether the caller may open the file with these flags, by its permission bits."""
    wanted = wanted_by(flags)
    fields = attr.fields
    if caller.uid == fields.uid:
        granted = fields.mode >> 6
    elif caller.gid == fields.gid or fields.gid in groups_of(caller.pid):
        granted = fields.mode >> 3
    else:
        granted = fields.mode
    return granted & wanted == wanted or is_capable(caller, CAP_DAC_OVERRIDE)
