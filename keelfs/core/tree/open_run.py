"""A run: changes of names that share the work on their directories. A single change is a run of one.

The rules of each such operation are one function `(run, op) -> Result`, a *step*. A step makes all its checks before it writes.
The run keeps the directories that it uses *open*: it caches their inodes, the checks that they have passed, and templates for
new inodes in them. Each directory is stored only once.

Invariants
 - While a directory is open, its cached `inode` may be newer than the stored one. So a step must read inodes only through the
   run.
 - The run may postpone charges to accounts. So a step must call `settle`, which applies them, before it reads or credits an
   account.
 - The cached checks depend on the mode, owners, flags and ACLs of a directory, and on its ancestors. No step changes these,
   with two exceptions. A step that moves or removes a directory calls `load`, which closes that directory and so drops its
   cached checks. A step that moves a directory to another parent is the last one of its run.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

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
_TIMES: Final = slice(AT.atime_ns, AT.version + 1)  # the four times and the version


@dataclass(slots=True, eq=False)
class OpenDirectory:
    """A directory that a run has open, with the cached results of its checks.

    The results apply to the caller `cred`, which is None if the directory was opened without checks.
    """

    inode: Inode
    cred: Cred | None = None
    may_write: bool = False
    takes_names: bool = False
    templates: dict[object, Template] = field(default_factory=dict)
    is_removed: bool | None = None  # caches OpenRun.is_removed
    has_trash: bool | None = None  # caches trash.is_enabled_for
    budgets: tuple[bytes, ...] | None = None  # caches Removals.limited_above
    old_place: tuple[int, ...] = ()  # caches Removal.above, along with `budgets`
    gates: dict[int, bytes] = field(default_factory=dict)  # caches the encoded gates on the way here, by user
    way: bytes | None = None  # caches trash.way_to


class OpenRun:
    """A run in progress, with its open directories.

    `ctx` is the context of the current step. `work` counts the group IDs and the bytes of ACLs that the run has checked.
    """

    def __init__(self, txn: WriteTxn, ctx: Context) -> None:
        self.txn = txn
        self.ctx = ctx
        self.work = 0
        self._open: dict[int, OpenDirectory] = {}
        self._changed: dict[int, OpenDirectory] = {}

    # --- directories ---

    def enter(self, ino: int, cred: Cred) -> OpenDirectory:
        """Open a directory in order to look up a name in it. Raises the same errors as directory.enter."""
        open_dir = self._open.get(ino)
        if open_dir is None or (open_dir.cred is not cred and open_dir.cred != cred):
            if open_dir is not None:
                self.close(ino)
            open_dir = self._open[ino] = OpenDirectory(directory.enter(self.txn, self.ctx, ino, cred), cred)
            self.work += len(cred.groups) + len(cred.barring) + open_dir.inode.attribute_bytes * bool(open_dir.inode.acl)
        return open_dir

    def open(self, ino: int) -> OpenDirectory:
        """Open a directory that the state refers to, without checks."""
        return self._open.get(ino) or self._open.setdefault(ino, OpenDirectory(self.load(ino)))

    def load(self, ino: int) -> Inode:
        """Load an inode for the step to change and store. An open directory is closed first.

        Raises CorruptState if the inode is missing.
        """
        if ino in self._open:
            self.close(ino)
        return self.read(ino)

    def read(self, ino: int) -> Inode:
        """Read a stored inode. A mount overrides this and `store`, because it keeps its inodes decoded."""
        return load_known(self.txn, ino)

    def store(self, inode: Inode) -> None:
        self.txn.put(keys.inode(inode.ino), codec.encode_inode(inode))

    def touch(self, open_dir: OpenDirectory, subdirs: int = 0, next_cookie: int = 0) -> Inode:
        """Record a change of a directory's entries, as directory.touched does. Return the updated inode."""
        inode = open_dir.inode = directory.touched(open_dir.inode, self.ctx, subdirs=subdirs, next_cookie=next_cookie)
        assert self._open[inode.ino] is open_dir  # otherwise `load` would return the directory without this change
        self._changed[inode.ino] = open_dir
        return inode

    def close(self, ino: int) -> None:
        """Store a directory if it has changed, and forget it."""
        if self._open.pop(ino, None) is not None and (open_dir := self._changed.pop(ino, None)) is not None:
            self.store(open_dir.inode)

    def flush(self) -> None:
        """Store the changed directories. The run may continue."""
        while self._changed:
            self.store(self._changed.popitem()[1].inode)

    # --- checks ---

    def is_removed(self, open_dir: OpenDirectory) -> bool:
        """Whether a directory is in the trash, or in a tree that is being deleted."""
        if open_dir.is_removed is None:
            open_dir.is_removed = directory.is_removed(
                self.txn, open_dir.inode.volume, self.ctx.accounting.above(open_dir.inode.ino)
            )
        return open_dir.is_removed

    def require_free(self, open_dir: OpenDirectory, name: bytes, dots: tuple[int, int]) -> None:
        """Check that a name can be created, as directory.require_free does."""
        directory.require_unused(self.txn, open_dir.inode.ino, name, dots)
        if not open_dir.takes_names:
            self.require_writable(open_dir)

    def require_writable(self, open_dir: OpenDirectory, *, restoring: bool = False) -> None:
        """Check that the caller may add names, as directory.require_writable does."""
        if not open_dir.takes_names:
            assert open_dir.cred is not None
            directory.require_writable(self.txn, self.ctx.accounting.above, open_dir.inode, open_dir.cred, restoring=restoring)
            open_dir.may_write, open_dir.takes_names = True, not restoring

    def require_removal(self, open_dir: OpenDirectory, victim: Inode) -> None:
        """Check that the caller may remove a name of `victim`, as permission.require_removal does."""
        assert open_dir.cred is not None
        permission.require_removal(self.txn, open_dir.inode, victim, open_dir.cred, may_write=open_dir.may_write)
        open_dir.may_write = True

    # --- new inodes ---

    def template(self, open_dir: OpenDirectory, mode: int, umask: int = 0, rdev: int = 0, size: int = 0) -> Template:
        """Return the template of a new inode in a directory that has passed `require_writable`. See inode_creation.prepare."""
        key = (mode, umask, rdev, size)
        template = open_dir.templates.get(key)
        if template is None:
            assert open_dir.cred is not None
            template = inode_creation.prepare(self.txn, self.ctx, open_dir.inode, mode, open_dir.cred, umask, rdev, size)
            self.keep_template(open_dir, key, template)
        return template

    def keep_template(self, open_dir: OpenDirectory, key: object, template: Template) -> None:
        if len(open_dir.templates) >= _TEMPLATES_MAX:
            open_dir.templates.clear()
        open_dir.templates[key] = template
        self.work += len(template.access_acl) + len(template.default_acl) + len(open_dir.cred.groups if open_dir.cred else ())

    def new_fields(self, open_dir: OpenDirectory, template: Template, requested: int) -> list[int]:
        """Make the last checks for a new inode, take its number and references to its ACLs, and return its fields.

        `requested` is an inode number that is allocated to the session, or 0 for the counter's next number.
        """
        if template.is_dir and open_dir.inode.nlink >= LINK_MAX:
            raise FsError(errno.EMLINK, f"directory {open_dir.inode.ino} has {open_dir.inode.nlink} links")
        ctx = self.ctx
        fields: list[int] = [*template.inode]
        fields[AT.ino] = self.take_number(requested)
        fields[_TIMES] = ctx.now_ns, ctx.now_ns, ctx.ctime_ns(), ctx.now_ns, ctx.version
        if not template.is_dir:
            fields[AT.data_version] = ctx.version
        if template.access_acl:
            fields[AT.acl] = self._use_acl(template, template.access_acl)
        if template.default_acl:
            fields[AT.default_acl] = self._use_acl(template, template.default_acl)
        return fields

    def _use_acl(self, template: Template, value: bytes) -> int:
        self.work += len(value) // 8  # hashing an ACL is much less work than checking permissions against it
        return acl_store.use(self.txn, template.inode.volume, value)

    def add(self, open_dir: OpenDirectory, template: Template, name: bytes, fields: list[int]) -> Result:
        """Store a new inode under a free name. Result: inode, parent, first (the cookie)."""
        inode, parent = inode_from(fields), open_dir.inode
        assert (inode.parent, inode.volume) == (parent.ino, parent.volume), "I2, I7"
        self.store(inode)
        cookie = parent.next_cookie
        directory.put_entry(self.txn, parent.ino, name, inode.ino, inode.mode >> 12, cookie)
        self.charge(template, inode)
        if template.is_dir:
            self.ctx.accounting.open_trees(((inode.ino, parent.ino),))
        return Result(0, "", inode, self.touch(open_dir, template.is_dir, cookie + 1), None, None, False, cookie)

    def make(self, open_dir: OpenDirectory, template: Template, name: bytes, requested: int = 0) -> Result:
        """Create an inode that is exactly like its template. Result: the same as for `add`."""
        return self.add(open_dir, template, name, self.new_fields(open_dir, template, requested))

    def take_number(self, requested: int) -> int:
        return inode_creation.take_number(self.txn, self.ctx.session, requested)

    def charge(self, template: Template, inode: Inode) -> None:
        """Charge the accounts for a new inode. A run of many steps may postpone that until `settle`."""
        self.ctx.accounting.add_inode(inode, inode.parent)

    def settle(self) -> None:
        """Apply any postponed charges. A step calls this before it reads or credits an account."""


class RunOfOne[Op]:
    """A decorator that turns a step into a standalone operation `(txn, ctx, op) -> Result`, with a run of its own."""

    def __init__(self, step: Callable[[OpenRun, Op], Result]) -> None:
        self.step = step

    def __call__(self, txn: WriteTxn, ctx: Context, op: Op) -> Result:
        run = OpenRun(txn, ctx)
        result = self.step(run, op)
        run.flush()
        return result
