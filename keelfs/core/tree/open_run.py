"""A run: changes of names that share the work on their directories. A single change is a run of one.

The rules of each such operation are one function `(run, op) -> Result`, a *step*. A step makes all its checks before it writes.
The run remembers which checks a directory has passed, and what a new inode looks like there. It stores each directory once.

Invariants
 - While a directory is open, its `inode` here is newer than the stored one. So a step reads inodes only through the run.
 - A step calls `settle` before it reads an account or takes something from one, because charges may be postponed.
 - No step changes what the remembered checks depend on: the mode, owners, flags and ACLs of a directory, and those above it.
   There are two exceptions. A step that moves or removes a directory loads it, which closes it. A step that moves a directory
   to another parent is the last one of its run.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Generic, TypeVar

from keelfs.core import codec, keys
from keelfs.core.context import Context, load_known
from keelfs.core.entry import Cred, Result
from keelfs.core.errors import FsError
from keelfs.core.inode import acl_store, permission
from keelfs.core.model import AT, LINK_MAX, Inode, inode_from
from keelfs.core.tree import directory, inode_creation
from keelfs.core.tree.inode_creation import Template
from keelfs.core.txn import WriteTxn

_TEMPLATES_MAX: Final = 16  # for each directory
_TIMES: Final = slice(AT.atime_ns, AT.version + 1)  # and the version

_Op = TypeVar("_Op")


@dataclass(slots=True, eq=False)
class OpenDirectory:
    """A directory of a run, and what is known about it for the caller `cred`; None: nobody has entered it."""

    inode: Inode
    cred: Cred | None = None
    may_write: bool = False
    takes_names: bool = False
    templates: dict[object, Template] = field(default_factory=dict)
    is_removed: bool | None = None  # OpenRun.is_removed
    has_trash: bool | None = None  # trash.takes
    budgets: tuple[bytes, ...] | None = None  # Removals.limited_above


class OpenRun:
    """The open directories of a run. `ctx`: of the current step. `work`: the groups and bytes of ACLs that it has checked."""

    def __init__(self, txn: WriteTxn, ctx: Context) -> None:
        self.txn = txn
        self.ctx = ctx
        self.work = 0
        self._open: dict[int, OpenDirectory] = {}
        self._changed: dict[int, OpenDirectory] = {}

    # --- directories ---

    def enter(self, ino: int, cred: Cred) -> OpenDirectory:
        """Open the directory in which a step names an entry. Raises as directory.enter."""
        place = self._open.get(ino)
        if place is None or (place.cred is not cred and place.cred != cred):
            if place is not None:
                self.close(ino)
            place = self._open[ino] = OpenDirectory(directory.enter(self.txn, self.ctx, ino, cred), cred)
            self.work += len(cred.groups) + len(cred.barring) + place.inode.attribute_bytes * bool(place.inode.acl)
        return place

    def open(self, ino: int) -> OpenDirectory:
        """Open a directory that the state refers to, without checks."""
        return self._open.get(ino) or self._open.setdefault(ino, OpenDirectory(self.load(ino)))

    def load(self, ino: int) -> Inode:
        """The inode of an entry, for the step to change and store. Raises CorruptState if it is missing."""
        if ino in self._open:
            self.close(ino)
        return self.read(ino)

    def read(self, ino: int) -> Inode:
        """Read a stored inode. A mount replaces this and `store`, because it keeps its inodes decoded."""
        return load_known(self.txn, ino)

    def store(self, inode: Inode) -> None:
        self.txn.put(keys.inode(inode.ino), codec.encode_inode(inode))

    def touch(self, place: OpenDirectory, subdirs: int = 0, next_cookie: int = 0) -> Inode:
        """Note a change of a directory's entries, as directory.touched does. Returns the directory after it."""
        inode = place.inode = directory.touched(place.inode, self.ctx, subdirs=subdirs, next_cookie=next_cookie)
        assert self._open[inode.ino] is place  # otherwise `load` would return the directory without this change
        self._changed[inode.ino] = place
        return inode

    def close(self, ino: int) -> None:
        """Store a directory if it has changed, and forget it."""
        if self._open.pop(ino, None) is not None and (place := self._changed.pop(ino, None)) is not None:
            self.store(place.inode)

    def flush(self) -> None:
        """Store the changed directories. The run may go on."""
        while self._changed:
            self.store(self._changed.popitem()[1].inode)

    # --- checks ---

    def is_removed(self, place: OpenDirectory) -> bool:
        """Whether a directory is in the trash, or in a tree that is being deleted."""
        if place.is_removed is None:
            place.is_removed = directory.is_removed(self.txn, place.inode.volume, self.ctx.accounting.above(place.inode.ino))
        return place.is_removed

    def require_free(self, place: OpenDirectory, name: bytes, dots: tuple[int, int]) -> None:
        """Check that a name can be created, as directory.require_free does."""
        directory.require_unused(self.txn, place.inode.ino, name, dots)
        if not place.takes_names:
            self.require_writable(place)

    def require_writable(self, place: OpenDirectory, *, restoring: bool = False) -> None:
        """Check that the caller may add names, as directory.require_writable does."""
        if not place.takes_names:
            assert place.cred is not None
            directory.require_writable(self.txn, self.ctx.accounting.above, place.inode, place.cred, restoring=restoring)
            place.may_write, place.takes_names = True, not restoring

    def require_removal(self, place: OpenDirectory, victim: Inode) -> None:
        """Check that the caller may remove a name of `victim`, as permission.require_removal does."""
        assert place.cred is not None
        permission.require_removal(self.txn, place.inode, victim, place.cred, may_write=place.may_write)
        place.may_write = True

    # --- new inodes ---

    def template(self, place: OpenDirectory, mode: int, umask: int = 0, rdev: int = 0, size: int = 0) -> Template:
        """Check and prepare a new inode in a directory that takes names. Raises as inode_creation.prepare."""
        key = (mode, umask, rdev, size)
        template = place.templates.get(key)
        if template is None:
            assert place.cred is not None
            template = inode_creation.prepare(self.txn, self.ctx, place.inode, mode, place.cred, umask, rdev, size)
            self.keep_template(place, key, template)
        return template

    def keep_template(self, place: OpenDirectory, key: object, template: Template) -> None:
        if len(place.templates) >= _TEMPLATES_MAX:
            place.templates.clear()
        place.templates[key] = template
        self.work += len(template.access_acl) + len(template.default_acl) + len(place.cred.groups if place.cred else ())

    def new_fields(self, place: OpenDirectory, template: Template, wanted: int) -> list[int]:
        """Make the last checks for a new inode, take its number and its ACLs, and return its fields. `wanted`: a number that is
        allocated to the session; 0: the next one."""
        if template.is_dir and place.inode.nlink >= LINK_MAX:
            raise FsError(errno.EMLINK, f"directory {place.inode.ino} has {place.inode.nlink} links")
        ctx = self.ctx
        fields: list[int] = [*template.inode]
        fields[AT.ino] = self.take_number(wanted)
        fields[_TIMES] = ctx.now_ns, ctx.now_ns, ctx.ctime_ns(), ctx.now_ns, ctx.version
        if not template.is_dir:
            fields[AT.data_version] = ctx.version
        if template.access_acl:
            fields[AT.acl] = self._use_acl(template, template.access_acl)
        if template.default_acl:
            fields[AT.default_acl] = self._use_acl(template, template.default_acl)
        return fields

    def _use_acl(self, template: Template, value: bytes) -> int:
        self.work += len(value) // 8  # hashing it is much less work than checking it
        return acl_store.use(self.txn, template.inode.volume, value)

    def add(self, place: OpenDirectory, template: Template, name: bytes, fields: list[int]) -> Result:
        """Store a new inode under a free name. Result: inode, parent, first (the cookie)."""
        inode, parent = inode_from(fields), place.inode
        assert (inode.parent, inode.volume) == (parent.ino, parent.volume), "I2, I7"
        self.store(inode)
        directory.put_entry(self.txn, parent.ino, name, inode.ino, inode.mode >> 12, cookie := parent.next_cookie)
        self.charge(template, inode)
        if template.is_dir:
            self.ctx.accounting.open_trees(((inode.ino, parent.ino),))
        return Result(0, "", inode, self.touch(place, template.is_dir, cookie + 1), None, None, False, cookie)

    def make(self, place: OpenDirectory, template: Template, name: bytes, wanted: int = 0) -> Result:
        """Create an inode that is exactly like its template. Result: as of `add`."""
        return self.add(place, template, name, self.new_fields(place, template, wanted))

    def take_number(self, wanted: int) -> int:
        return inode_creation.take_number(self.txn, self.ctx.session, wanted)

    def charge(self, template: Template, inode: Inode) -> None:
        """Charge the accounts for a new inode. A run of many may postpone that until `settle`."""
        self.ctx.accounting.add_inode(inode, inode.parent)

    def settle(self) -> None:
        """Bring the accounts up to date, before a step reads them or takes something from them."""


class RunOfOne(Generic[_Op]):
    """Turns a step into the rules of its operation, `(txn, ctx, op) -> Result`."""

    def __init__(self, step: Callable[[OpenRun, _Op], Result]) -> None:
        self.step = step

    def __call__(self, txn: WriteTxn, ctx: Context, op: _Op) -> Result:
        run = OpenRun(txn, ctx)
        result = self.step(run, op)
        run.flush()
        return result
