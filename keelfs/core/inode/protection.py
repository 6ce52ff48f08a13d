"""The permissions of a copy, and the report of what a copy lacks. Pure functions, for servers and clients.

A copy must admit nobody whom its source kept out. Equal modes and ACLs are not enough for that: the copy may have another
group, or lie outside a directory that protected the source. Such a directory is called a *barrier* here.

Nobody here knows who is in which group, so a doubtful permission is removed. Even an owner may have left its inode's group.
"""

from __future__ import annotations

import enum
import json
import stat
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from keelfs.core.inode import acl
from keelfs.core.inode.acl import GROUP, GROUP_OBJ, MASK, OTHER, USER, USER_OBJ, Acl, AclEntry
from keelfs.core.inode.permission import EXEC, READ

#: A virtual attribute: the names of the Loss values that removing a directory and creating it again would cause.
ATTRIBUTE: Final = b"keel.protection"
#: The umask of such a new directory, and of the gateways.
UMASK: Final = 0o022
_PATH_BYTES_MAX: Final = 200
_OTHERS: Final = (OTHER, 0)


class Loss(enum.Enum):
    """A way in which a result differs from its source, and the message for it."""

    OWNER = "the owner of {} is not kept"
    GROUP = "the group of {} is not kept"
    PERMISSIONS = "the mode and ACLs of {} are not kept"
    FLAGS = "the flags of {} are not kept; set them with chattr"
    QUOTA = "the quota of {} is not kept; set one with `keelfs quota set`"
    POLICY = "the policy of {} is not kept; set one with `keelfs policy set`"
    SCHEDULE = "the snapshot schedule of {} is not kept; set one with `keelfs snapshot schedule`"
    NARROWED = "the permissions of {} are reduced, so that nobody gains access; widen them with chmod or setfacl"
    REOPENED = "the restored permissions of {} may admit more users than the replaced ones; check them with getfacl"
    ARCHIVED = "the data of {} is archived, and cannot be read until you run `keelfs file recall`"


#: What a directory can have besides its Permissions.
SETTINGS: Final = (Loss.FLAGS, Loss.QUOTA, Loss.POLICY, Loss.SCHEDULE)


def named_in(value: bytes) -> list[Loss]:
    """Decode the value of ATTRIBUTE."""
    return [loss for loss in Loss if loss.name.lower().encode() in value.split(b", ")]


def names_of(losses: Iterable[Loss]) -> str:
    return ", ".join(loss.name.lower() for loss in losses)


class Losses:
    """The losses of one copy or restore: for each kind, the first path and a count."""

    def __init__(self) -> None:
        self._kinds: dict[str, tuple[str, int]] = {}

    def add(self, losses: Iterable[Loss], path: bytes = b"", count: int = 1) -> Losses:
        for loss in losses:
            first, before = self._kinds.get(loss.name) or (path[-_PATH_BYTES_MAX:].decode(errors="replace"), 0)
            self._kinds[loss.name] = first, before + count
        return self

    def add_encoded(self, encoded: str, top: bytes) -> Losses:
        """Add the losses that a server has reported. Their paths start at `top`."""
        for name, (path, count) in json.loads(encoded or "{}").items():
            self.add([Loss[name]], b"/".join(filter(None, (top, path.encode()))), count)
        return self

    def encode(self) -> str:
        return json.dumps(self._kinds) if self._kinds else ""

    def lines(self) -> list[str]:
        return [
            Loss[name].value.format((path or ".") + (f" and {count - 1} more" if count > 1 else ""))
            for name, (path, count) in self._kinds.items()
        ]


class Permissions(NamedTuple):
    """Who may use an inode. `mode` includes the type. The ACLs are encoded, and empty if there are none."""

    uid: int
    gid: int
    mode: int
    access: bytes = b""
    default: bytes = b""

    def entries(self) -> Acl:
        """The access ACL, or the one that is equivalent to the mode."""
        if self.access:
            return acl.decode(self.access)
        return AclEntry(USER_OBJ, self.mode >> 6 & 7), AclEntry(GROUP_OBJ, self.mode >> 3 & 7), AclEntry(OTHER, self.mode & 7)

    def with_entries(self, entries: Acl) -> Permissions:
        access = acl.encode(entries) if acl.says_more(entries) else b""
        return self._replace(mode=self.mode & ~0o777 | acl.mode_bits(entries), access=access)

    def inherited(self, uid: int, gid: int, mode: int, umask: int) -> Permissions:
        """The permissions of an inode that this user creates in this directory."""
        is_dir = stat.S_ISDIR(mode)
        if self.mode & stat.S_ISGID:
            gid, mode = self.gid, mode | stat.S_ISGID * is_dir
        if not self.default:
            return Permissions(uid, gid, mode & ~umask)
        mode, access = acl.inherit(acl.decode(self.default), mode)
        return Permissions(uid, gid, mode, acl.encode(access) if access else b"", self.default if is_dir else b"")

    def owned_by(self, uid: int, gid: int) -> Permissions:
        """The permissions under other owners. With another group, that group and others get only what both had."""
        if (uid, gid) == (self.uid, self.gid) or stat.S_ISLNK(self.mode):
            return self._replace(uid=uid, gid=gid)
        mode = self.mode if stat.S_ISDIR(self.mode) else self.mode & ~(stat.S_ISUID | stat.S_ISGID)
        if gid == self.gid:
            return self._replace(uid=uid, mode=mode)
        default = self.default and acl.encode(_for_any_group(acl.decode(self.default)))
        return Permissions(uid, gid, mode & ~stat.S_ISGID, b"", default).with_entries(_for_any_group(self.entries()))

    def without_acls(self) -> Permissions:
        """The permissions in a volume without ACLs: private, if the mode is not all that there is."""
        return Permissions(self.uid, self.gid, self.mode & ~0o077) if self.access or self.default else self

    def behind(self, barriers: Iterable[Permissions]) -> Permissions:
        """The permissions without the entries that may apply to somebody whom one of the barriers keeps out."""
        narrowed = self
        for barrier in () if stat.S_ISLNK(self.mode) else barriers:
            if excess := narrowed.admitted_beyond(barrier, 7):
                entries = [entry._replace(perm=0) if _whom(self, entry) in excess else entry for entry in narrowed.entries()]
                narrowed = narrowed.with_entries(tuple(entries))
        return narrowed

    def copied_by(self, uid: int, barriers: Sequence[Permissions]) -> Permissions:
        """Like `behind`, but the user who copies becomes the owner if a barrier may keep the owner out."""
        keeps_owner = stat.S_ISLNK(self.mode) or all(barrier.admits(self.uid) for barrier in barriers)
        return self.owned_by(self.uid if keeps_owner else uid, self.gid).behind(barriers)

    def admits(self, uid: int) -> bool:
        """Whether a user can enter (or read) the inode, whatever its groups are."""
        passes = _rights(self, EXEC if stat.S_ISDIR(self.mode) else READ)
        any_group_passes = all(may for (tag, _), may in passes.items() if tag != USER)
        return uid in (0, self.uid) or passes.get((USER, uid), any_group_passes)

    def admitted_beyond(self, barrier: Permissions, wanted: int = EXEC) -> set[tuple[int, int]]:
        """Those who have any of the `wanted` permissions here, and may be unable to enter (or read) the barrier."""
        if self[:4] == barrier[:4]:
            return set()
        own, passes = _rights(self, wanted), _rights(barrier, EXEC if stat.S_ISDIR(barrier.mode) else READ)
        passes[USER, barrier.uid] = True
        # An entry does not apply to those who have a more specific one.
        barred = {whom[0] for whom, may in passes.items() if not may and (whom not in own or whom == _OTHERS)}
        any_group_passes = all(may for (tag, _), may in passes.items() if tag != USER)

        def is_safe(whom: tuple[int, int]) -> bool:
            if whom == _OTHERS:
                return not barred
            return passes.get(whom, any_group_passes) and (whom[0] == USER or USER not in barred)

        return {whom for whom, may in own.items() if may and not is_safe(whom)}

    def lost_in(self, copy: Permissions, otherwise: Loss = Loss.NARROWED) -> list[Loss]:
        """How a copy differs. `otherwise` stands for the mode and the ACLs."""
        differs = {Loss.OWNER: self.uid != copy.uid, Loss.GROUP: self.gid != copy.gid, otherwise: self[2:] != copy[2:]}
        return [loss for loss, is_lost in differs.items() if is_lost]


#: Stands for a directory whose permissions are not known.
CLOSED: Final = Permissions(0, 0, stat.S_IFDIR | 0o700)


def barriers_left(left: Iterable[Permissions], entered: Sequence[Permissions], uid: int) -> list[Permissions]:
    """Those of the directories above only a source for which no directory above only the copy makes up. `uid` copies."""
    return [
        barrier
        for barrier in left
        if not any(other.uid in (0, uid, barrier.uid) and not other.admitted_beyond(barrier) for other in entered)
    ]


def _whom(permissions: Permissions, entry: AclEntry) -> tuple[int, int]:
    return (GROUP, permissions.gid) if entry.tag == GROUP_OBJ else _OTHERS if entry.tag == OTHER else (entry.tag, entry.id)


def _rights(permissions: Permissions, wanted: int) -> dict[tuple[int, int], bool]:
    """Whether each user and group of an ACL, and others, have any of these permissions. The owner is left out."""
    mask, rights = permissions.mode >> 3 & 7, {_OTHERS: bool(permissions.mode & wanted)}
    for entry in permissions.entries():
        if entry.tag == GROUP_OBJ or (mask and entry.tag in (USER, GROUP)):  # Linux ignores an ACL whose mask is empty
            whom, may = _whom(permissions, entry), bool(entry.perm & mask & wanted)
            rights[whom] = rights.get(whom, may) or (may and entry.tag != USER)  # a user's first entry decides
    return rights


def _for_any_group(entries: Acl) -> Acl:
    rights = {entry.tag: entry.perm for entry in entries}
    common = dict.fromkeys((GROUP_OBJ, OTHER), rights[GROUP_OBJ] & rights.get(MASK, 7) & rights[OTHER])
    for entry in entries:
        if entry.tag == GROUP:  # it may shut out members of the new group
            common[GROUP_OBJ] &= entry.perm
    return tuple([entry._replace(perm=common.get(entry.tag, entry.perm)) for entry in entries])
