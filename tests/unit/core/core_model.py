"""A naive reference model of a POSIX tree, written independently of the core with plain objects and dicts.

A file's contents are a dict from position to (slice, offset in the slice). A failed call raises `No` with an errno. The caller
supplies the current time.
"""

from __future__ import annotations

import errno
import stat
from dataclasses import dataclass, field


class No(Exception):
    """The call fails with this errno."""

    def __init__(self, number: int) -> None:
        super().__init__(errno.errorcode[number])
        self.number = number


@dataclass
class User:
    uid: int
    gid: int
    groups: tuple[int, ...] = ()


#: Permission bits by ACL entry: "u" (owner), "g" (owning group), "m" (mask), "o" (others), and "u1000" or "g1000" for a
#: named user or group. An empty dict means that there is no ACL.
Acl = dict[str, int]


def bits_of(acl: Acl) -> int:
    return acl["u"] << 6 | acl.get("m", acl["g"]) << 3 | acl["o"]


def apply_mode(acl: Acl, perm: int, keep: int) -> Acl:
    """Return the ACL with the mode `perm` applied to its owner, group (or mask) and other entries.

    With `keep=7` the entries are intersected with the mode, as on create. With `keep=0` they are replaced, as by chmod.
    """
    group = "m" if "m" in acl else "g"
    mode_bits = {"u": perm >> 6 & 7, group: perm >> 3 & 7, "o": perm & 7}
    return {tag: mode_bits[tag] & (entry_bits | ~keep) if tag in mode_bits else entry_bits for tag, entry_bits in acl.items()}


@dataclass(eq=False)
class Node:
    kind: int
    perm: int
    uid: int
    gid: int
    now: int
    ino: int = 0
    names: dict[bytes, Node] = field(default_factory=dict)
    bytes: dict[int, tuple[int, int]] = field(default_factory=dict)
    target: bytes = b""
    size: int = 0
    attributes: dict[bytes, bytes] = field(default_factory=dict)
    acl: Acl = field(default_factory=dict)
    default: Acl = field(default_factory=dict)
    atime: int = 0
    mtime: int = 0
    ctime: int = 0

    def __post_init__(self) -> None:
        self.atime = self.mtime = self.ctime = self.now

    @property
    def is_dir(self) -> bool:
        return self.kind == stat.S_IFDIR

    def may(self, user: User, bits: int) -> bool:
        if user.uid == 0:
            return self.is_dir or not bits & 1 or self.perm & 0o111 != 0
        if user.uid != self.uid and self.acl and self.perm & 0o070:
            return self.acl_allows(user, bits)
        shift = 6 if user.uid == self.uid else 3 if self.gid in (user.gid, *user.groups) else 0
        return (self.perm >> shift) & bits == bits

    def acl_allows(self, user: User, bits: int) -> bool:
        rights = {tag: perm & self.acl["m"] for tag, perm in self.acl.items() if tag not in ("u", "m", "o")}
        group_tags = [f"g{gid}" for gid in (user.gid, *user.groups)] + ["g"] * (self.gid in (user.gid, *user.groups))
        if f"u{user.uid}" in rights:
            return rights[f"u{user.uid}"] & bits == bits
        if any(tag in rights for tag in group_tags):
            return any(rights[tag] & bits == bits for tag in group_tags if tag in rights)
        return self.acl["o"] & bits == bits


class Tree:
    def __init__(self, perm: int, ino: int, now: int) -> None:
        self.root = Node(stat.S_IFDIR, perm, 0, 0, now, ino, size=4096)
        self.nodes = [self.root]

    # --- queries by exhaustive search -------------------------------------------------------------------------------

    def places(self, node: Node) -> list[tuple[Node, bytes]]:
        return [(parent, name) for parent in self.nodes for name, child in parent.names.items() if child is node]

    def alive(self, directory: Node) -> bool:
        return directory is self.root or bool(self.places(directory))

    def nlink(self, node: Node) -> int:
        if not node.is_dir:
            return len(self.places(node))
        return 2 + sum(child.is_dir for child in node.names.values()) if self.alive(node) else 0

    def inside(self, node: Node, maybe_above: Node) -> bool:
        ancestor: Node | None = node
        while ancestor is not None:
            if ancestor is maybe_above:
                return True
            ancestor = next((parent for parent, _ in self.places(ancestor)), None) if ancestor.is_dir else None
        return False

    # --- checks ------------------------------------------------------------------------------------------------------

    def enter(self, directory: Node, user: User) -> None:
        if not directory.is_dir:
            raise No(errno.ENOTDIR)
        if not directory.may(user, 1):
            raise No(errno.EACCES)

    def check_name(self, name: bytes, dot: int, dotdot: int) -> None:
        if name == b".":
            raise No(dot)
        if name == b"..":
            raise No(dotdot)
        if len(name) > 255:
            raise No(errno.ENAMETOOLONG)

    def check_add(self, directory: Node, user: User) -> None:
        if not self.alive(directory):
            raise No(errno.ENOENT)
        if not directory.may(user, 3):
            raise No(errno.EACCES)

    def check_remove(self, directory: Node, victim: Node, user: User) -> None:
        if not directory.may(user, 3):
            raise No(errno.EACCES)
        if directory.perm & stat.S_ISVTX and user.uid and user.uid not in (victim.uid, directory.uid):
            raise No(errno.EPERM)

    # --- calls --------------------------------------------------------------------------------------------------------

    def make(self, parent: Node, name: bytes, kind: int, perm: int, user: User, now: int, target: bytes = b"") -> Node:
        """mkdir, mknod, symlink, and create with O_EXCL."""
        self.enter(parent, user)
        self.check_name(name, errno.EEXIST, errno.EEXIST)
        if name in parent.names:
            raise No(errno.EEXIST)
        self.check_add(parent, user)
        return self.add_node(parent, name, kind, perm, user, now, target)

    def create(self, parent: Node, name: bytes, perm: int, user: User, now: int) -> tuple[Node, bool]:
        self.enter(parent, user)
        self.check_name(name, errno.EISDIR, errno.EISDIR)
        existing = parent.names.get(name)
        if existing is not None:
            if existing.is_dir:
                raise No(errno.EISDIR)
            if existing.kind == stat.S_IFLNK:
                raise No(errno.ELOOP)
            return existing, True
        self.check_add(parent, user)
        return self.add_node(parent, name, stat.S_IFREG, perm, user, now), False

    def add_node(self, parent: Node, name: bytes, kind: int, perm: int, user: User, now: int, target: bytes = b"") -> Node:
        node = Node(kind, perm, user.uid, user.gid, now, target=target, size=len(target))
        if kind == stat.S_IFDIR:
            node.size = 4096
        if parent.perm & stat.S_ISGID:
            node.gid = parent.gid
            if node.is_dir:
                node.perm |= stat.S_ISGID
            elif perm & 0o2010 == 0o2010 and user.uid and parent.gid not in (user.gid, *user.groups):
                node.perm &= ~stat.S_ISGID
        if parent.default and kind != stat.S_IFLNK:
            inherited = apply_mode(parent.default, node.perm, 7)
            node.perm = node.perm & ~0o777 | bits_of(inherited)
            node.acl = inherited if "m" in inherited else {}
            node.default = parent.default if node.is_dir else {}
        self.nodes.append(node)
        parent.names[name] = node
        parent.mtime = parent.ctime = now
        return node

    def link(self, node: Node, parent: Node, name: bytes, user: User, now: int) -> None:
        self.enter(parent, user)
        self.check_name(name, errno.EEXIST, errno.EEXIST)
        if name in parent.names:
            raise No(errno.EEXIST)
        self.check_add(parent, user)
        if node.is_dir:
            raise No(errno.EPERM)
        if not self.nlink(node):
            raise No(errno.ENOENT)
        parent.names[name] = node
        node.ctime = parent.mtime = parent.ctime = now

    def unlink(self, parent: Node, name: bytes, user: User, now: int) -> Node:
        self.enter(parent, user)
        self.check_name(name, errno.EISDIR, errno.EISDIR)
        node = parent.names.get(name)
        if node is None:
            raise No(errno.ENOENT)
        self.check_remove(parent, node, user)
        if node.is_dir:
            raise No(errno.EISDIR)
        del parent.names[name]
        node.ctime = parent.mtime = parent.ctime = now
        return node

    def rmdir(self, parent: Node, name: bytes, user: User, now: int) -> Node:
        self.enter(parent, user)
        self.check_name(name, errno.EINVAL, errno.ENOTEMPTY)
        node = parent.names.get(name)
        if node is None:
            raise No(errno.ENOENT)
        self.check_remove(parent, node, user)
        if not node.is_dir:
            raise No(errno.ENOTDIR)
        if node.names:
            raise No(errno.ENOTEMPTY)
        del parent.names[name]
        node.ctime = parent.mtime = parent.ctime = now
        return node

    def rename(self, old: Node, name: bytes, new: Node, name2: bytes, flags: int, user: User, now: int) -> Node | None:
        """Rename as renameat2(2) does. Return the whiteout at the old name if RENAME_WHITEOUT created one, otherwise None."""
        whiteout, flags = flags & 4, flags & 3
        if flags == 3 or (whiteout and flags == 2):
            raise No(errno.EINVAL)
        self.enter(old, user)
        self.enter(new, user)
        if name in (b".", b".."):
            raise No(errno.EBUSY)
        if name2 in (b".", b".."):
            raise No(errno.EEXIST if flags == 1 else errno.EBUSY)
        self.check_name(name, 0, 0)
        node = old.names.get(name)
        if node is None:
            raise No(errno.ENOENT)
        self.check_name(name2, 0, 0)
        existing = new.names.get(name2)
        if flags == 1 and existing is not None:
            raise No(errno.EEXIST)
        if flags == 2 and existing is None:
            raise No(errno.ENOENT)
        if old is not new and node.is_dir and self.inside(new, node):
            raise No(errno.EINVAL)
        if old is not new and existing is not None and existing.is_dir and self.inside(old, existing):
            raise No(errno.EINVAL if flags == 2 else errno.ENOTEMPTY)
        if node is existing:
            return None
        self.check_remove(old, node, user)
        if existing is None:
            self.check_add(new, user)
        else:
            self.check_remove(new, existing, user)
            if flags != 2 and node.is_dir != existing.is_dir:
                raise No(errno.ENOTDIR if node.is_dir else errno.EISDIR)
        for reparented in (node, existing if flags == 2 else None):
            if old is not new and reparented is not None and reparented.is_dir and not reparented.may(user, 2):
                raise No(errno.EACCES)
        if flags != 2 and existing is not None and existing.names:
            raise No(errno.ENOTEMPTY)
        for parent in (old, new):
            parent.mtime = parent.ctime = now
        for moved in (node, existing):
            if moved is not None:
                moved.ctime = now
        new.names[name2] = node
        if flags == 2 and existing is not None:
            old.names[name] = existing
        else:
            del old.names[name]
        return self.add_node(old, name, stat.S_IFCHR, 0, user, now) if whiteout else None

    def chmod(self, node: Node, perm: int, user: User, now: int) -> None:
        if user.uid not in (0, node.uid):
            raise No(errno.EPERM)
        if node.kind == stat.S_IFLNK:
            raise No(errno.EOPNOTSUPP)
        if user.uid and node.gid not in (user.gid, *user.groups):
            perm &= ~stat.S_ISGID
        node.perm = perm
        node.acl = apply_mode(node.acl, perm, 0)
        node.ctime = now

    def chown(self, node: Node, uid: int, gid: int, user: User, now: int) -> None:
        if user.uid:
            if uid != node.uid or user.uid != node.uid:
                raise No(errno.EPERM)
            if gid != node.gid and gid not in (user.gid, *user.groups):
                raise No(errno.EPERM)
        if not node.is_dir:
            outsider = user.uid and node.gid not in (user.gid, *user.groups)
            if node.perm & 0o010 or outsider:
                node.perm &= ~stat.S_ISGID
            node.perm &= ~stat.S_ISUID
        node.uid, node.gid, node.ctime = uid, gid, now

    def truncate(self, node: Node, size: int, user: User, now: int) -> None:
        if node.is_dir:
            raise No(errno.EISDIR)
        if node.kind != stat.S_IFREG:
            raise No(errno.EINVAL)
        if not node.may(user, 2):
            raise No(errno.EACCES)
        if user.uid:
            node.perm &= ~stat.S_ISUID
            if node.perm & 0o010:
                node.perm &= ~stat.S_ISGID
        node.bytes = {at: source for at, source in node.bytes.items() if at < size}
        node.size = size
        node.mtime = node.ctime = now

    def write(self, node: Node, at: int, length: int, slice_id: int, now: int) -> None:
        if node.is_dir:
            raise No(errno.EISDIR)
        if node.kind != stat.S_IFREG:
            raise No(errno.EINVAL)
        for offset in range(length):
            if slice_id:
                node.bytes[at + offset] = (slice_id, offset)
            else:
                node.bytes.pop(at + offset, None)
        node.size = max(node.size, at + length)
        node.mtime = node.ctime = now

    def set_attribute(self, node: Node, name: bytes, value: bytes, user: User, now: int) -> None:
        self.check_attribute(node, user)
        node.attributes[name] = value
        node.ctime = now

    def remove_attribute(self, node: Node, name: bytes, user: User, now: int) -> None:
        self.check_attribute(node, user)
        if name not in node.attributes:
            raise No(errno.ENODATA)
        del node.attributes[name]
        node.ctime = now

    def check_attribute(self, node: Node, user: User) -> None:
        if node.kind not in (stat.S_IFREG, stat.S_IFDIR):
            raise No(errno.EPERM)
        if node.is_dir and node.perm & stat.S_ISVTX and user.uid not in (0, node.uid):
            raise No(errno.EPERM)
        if not node.may(user, 2):
            raise No(errno.EACCES)

    def set_acl(self, node: Node, acl: Acl, default: bool, user: User, now: int) -> None:
        if node.kind == stat.S_IFLNK:
            raise No(errno.EOPNOTSUPP)
        if default and acl and not node.is_dir:
            raise No(errno.EACCES)
        if user.uid not in (0, node.uid):
            raise No(errno.EPERM)
        if not acl and not (node.default if default else node.acl):
            return
        node.ctime = now
        if default:
            node.default = acl
            return
        node.acl = acl if "m" in acl else {}
        if acl:
            node.perm = node.perm & ~0o777 | bits_of(acl)
            if user.uid and node.gid not in (user.gid, *user.groups):
                node.perm &= ~stat.S_ISGID

    def slices(self) -> set[int]:
        return {slice_id for node in self.nodes for slice_id, _ in node.bytes.values()}
