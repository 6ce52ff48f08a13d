"""run: atomically apply several changes of names.

Result: parts (the result of each step), inode (that of the last step that changed something).

The steps have the same effect as single operations in one entry (tree/open_run.py). But the run takes all their inode numbers
at once, and charges the accounts once for all new inodes that share a *template*, which gives their directory, owner, mode and
ACLs. The run fails with E2BIG if the steps are too much work together, in which case the client must send fewer at a time.

This module also has the rules of create_file, which needs a run's buffer. It combines an exclusive create, a commit of the
data, a preallocation, a chown, a chmod and a utimens in one step.
"""

from __future__ import annotations

import errno
import stat
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from keelfs.core import overdraft
from keelfs.core.context import Context, journal_time
from keelfs.core.data import ranges, slice_allocations, slices
from keelfs.core.data.slice_uses import SliceUse, merged
from keelfs.core.declaration import Does
from keelfs.core.entry import RUN_WORK_MAX, CreateFile, Result, Run, SetAttr, SetAttrValid
from keelfs.core.errors import FsError
from keelfs.core.inode import acl, ancestors
from keelfs.core.inode.permission import without_suid
from keelfs.core.inode.usage import Cost, bytes_of, charged
from keelfs.core.model import AT, CHUNK_BYTES, Inode, inode_from
from keelfs.core.naming import OPEN
from keelfs.core.operations import function, types_that
from keelfs.core.ops import commit_slices, setattr
from keelfs.core.space.accounting import UsageAccounting
from keelfs.core.tree import inode_creation
from keelfs.core.tree.inode_creation import Template
from keelfs.core.tree.open_run import OpenDirectory, OpenRun
from keelfs.core.txn import WriteTxn
from keelfs.core.write_buffer import WriteBuffer

_CREATING_OPS: Final = types_that(Does.MAKE_INODE)
_MODE, _UID, _GID = int(SetAttrValid.MODE), int(SetAttrValid.UID), int(SetAttrValid.GID)


class _BufferedRun(OpenRun):
    """A run that buffers its writes and charges until `commit`, so that it can still be refused after making them."""

    txn: WriteBuffer

    def __init__(self, txn: WriteTxn, ctx: Context) -> None:
        # Write the entry's cached accounts to the state, because the run has its own UsageAccounting, which reads them there.
        ctx.accounting.settle()
        buffer = WriteBuffer(txn)
        accounting = UsageAccounting(buffer, ctx.entry_ns)
        accounting.is_journaled = ctx.accounting.is_journaled
        super().__init__(buffer, ctx._replace(accounting=accounting))
        self.slice_uses: list[SliceUse] = []
        self._uncharged: dict[Template, list[int]] = {}  # the bytes of each new inode

    def take_number(self, requested: int) -> int:
        return requested or super().take_number(0)  # `apply` has already taken the preallocated numbers

    def charge(self, template: Template, inode: Inode) -> None:
        sizes = self._uncharged.get(template) or self._uncharged.setdefault(template, [])
        sizes.append(bytes_of(inode) if inode.attribute_bytes or inode.allocated or (inode.size and not template.is_dir) else 0)

    def settle(self) -> None:
        if not self._uncharged:
            return
        accounting = self.ctx.accounting
        for template, sizes in self._uncharged.items():
            prototype = template.inode
            cost = Cost(sum(sizes), 0, len(sizes)) if template.is_dir else Cost(sum(sizes), len(sizes), 0)
            if template.has_limits:
                try:
                    accounting.require_new_inodes(prototype.volume, {(prototype.uid, prototype.gid): cost}, 0)
                    accounting.require_directories(((prototype.parent, cost),))
                except FsError as refusal:
                    overdraft.take(self.txn, self.ctx, refusal, cost.bytes, inodes=len(sizes))
            accounting.charge(prototype, cost)
            accounting.add_to_directory(prototype.parent, cost)
        self._uncharged.clear()

    def check_work_limit(self) -> None:
        """Raise E2BIG if the steps so far exceed the work limit of a run."""
        accounts = self.ctx.accounting.accounts
        if accounts.walked + 2 * self.work > RUN_WORK_MAX or len(accounts.trees) > ancestors.REACH:
            raise FsError(errno.E2BIG, "the run has too many directories, modes or owners; send fewer changes at a time")

    def commit(self) -> None:
        """Make the last checks, and write everything to the state."""
        if self.slice_uses:
            # The ranges of a pack must be used in ascending order. But a pack holds its files in the order in which they were
            # closed, whereas the steps are in the order of creation.
            self.slice_uses.sort()
            slice_allocations.write(self.txn, slice_allocations.prepare(self.txn, self.ctx.session, merged(self.slice_uses)))
        for pack, count in Counter([use.slice for use in self.slice_uses if use.joins]).items():
            slices.add_owners(self.txn, pack, count)
        self.settle()
        self.flush()
        self.ctx.accounting.close()
        self.txn.commit()


def apply(txn: WriteTxn, ctx: Context, op: Run) -> Result:
    if not op.steps:
        raise FsError(errno.EINVAL, "the run has no steps")
    run = _BufferedRun(txn, ctx)
    steps: tuple[Any, ...] = op.steps
    if numbers := [step.ino for step in steps if type(step) in _CREATING_OPS and step.ino]:
        inode_creation.take_allocated(run.txn, ctx.session, numbers)
    version = ctx.version
    is_journaled = ctx.accounting.is_journaled
    results: list[Result] = []
    other_fields: tuple[Any, ...] = run.ctx[2:]
    for step, at_ns in zip(steps, op.times_ns, strict=True):
        if is_journaled:
            run.ctx = Context(version, journal_time(at_ns, ctx.wall_ns), *other_fields)
        is_ahead = is_journaled and type(step) is CreateFile and max(at_ns, step.ctime_ns) > ctx.wall_ns
        results.append(_STEPS[type(step)](run, _clamp_times(step, at_ns, ctx.wall_ns) if is_ahead else step))
        # Check from the second step on, because one step alone costs no more than the same operation outside a run.
        if len(results) > 1:
            run.check_work_limit()
    run.commit()
    changed_inodes = (
        result.inode for result in reversed(results) if result.inode is not None and result.inode.version == version
    )
    return Result(0, "", next(changed_inodes, results[-1].inode), parts=tuple(results))


def create_file(txn: WriteTxn, ctx: Context, op: CreateFile) -> Result:
    """Create a file with its data and attributes, in a run of its own. Result: inode, parent, first (the cookie)."""
    return apply(txn, ctx, Run((op,), (ctx.now_ns,))).parts[0]


def _clamp_times(op: CreateFile, created_ns: int, wall_ns: int) -> CreateFile:
    """Clamp a new file's atime and mtime to `wall_ns`, because the clock may have been set back since the mount read it.

    Only times between the file's creation and its last change are clamped. Others stay, because a program may have set them.
    """
    changed_ns = max(created_ns, op.ctime_ns)
    atime_ns, mtime_ns = (min(ns, wall_ns) if created_ns <= ns <= changed_ns else ns for ns in (op.atime_ns, op.mtime_ns))
    return replace(op, atime_ns=atime_ns, mtime_ns=mtime_ns)


def _create_file(run: _BufferedRun, op: CreateFile) -> Result:
    parent = run.enter(op.parent, op.cred)
    ctx = run.ctx
    run.require_free(parent, op.name, OPEN)
    template = initial = run.template(parent, stat.S_IFREG | op.mode & 0o7777, op.umask)
    if op.uid is not None or op.gid is not None or op.chmod is not None or op.kill_priv:
        template = _final_template(run, parent, initial, op)
    fields = run.new_fields(parent, template, op.ino)
    fields[AT.atime_ns], fields[AT.mtime_ns] = op.atime_ns, op.mtime_ns
    if ctx.accounting.is_journaled and op.ctime_ns != ctx.now_ns:
        fields[AT.ctime_ns] = ctx.ctime_ns(journal_time(op.ctime_ns, ctx.wall_ns))
    if op.data is not None:
        fields[AT.size] = op.data.length
        uses, fields[AT.allocated] = commit_slices.write_whole(
            run.txn, ctx, fields[AT.ino], initial.inode.volume, op.data, op.spills
        )
        run.slice_uses += uses
    if op.preallocated:
        fields[AT.allocated] += _preallocate(run, inode_from(fields), op.preallocated)
    if template is not initial and template.inode[AT.uid : AT.gid + 1] != initial.inode[AT.uid : AT.gid + 1]:
        _require_quota_before_chown(run, initial.inode, charged(fields[AT.allocated], initial.inode.attribute_bytes))
    return run.add(parent, template, op.name, fields)


def _preallocate(run: OpenRun, inode: Inode, length: int) -> int:
    """Allocate the first `length` bytes of a new file, and return by how much its allocation grows."""
    if length > CHUNK_BYTES:
        raise FsError(errno.EINVAL, f"a new file can have at most {CHUNK_BYTES} bytes preallocated; use fallocate for more")
    changes = ranges.allocate(run.txn, inode, 0, length)
    ranges.write(run.txn, run.ctx, inode, changes)
    return sum(change.allocated for change in changes)


def _final_template(run: OpenRun, parent: OpenDirectory, initial: Template, op: CreateFile) -> Template:
    """Return the template of a file after its write, chown and chmod, which follow the rules of setattr."""
    kills_priv = op.kill_priv and op.data is not None
    key = (initial, op.uid, op.gid, op.chmod, kills_priv)
    if (template := parent.templates.get(key)) is not None:
        return template
    inode, access = initial.inode, initial.access_acl
    if kills_priv:
        inode = inode._replace(mode=without_suid(inode.mode))
    if chown_mask := (op.uid is not None) * _UID | (op.gid is not None) * _GID:
        chown = SetAttr(inode.ino, chown_mask, 0, op.uid or 0, op.gid or 0, 0, 0, 0, 0, op.cred)
        inode = setattr.preview(run.txn, run.ctx, inode, chown)
    if op.chmod is not None:
        inode = setattr.preview(run.txn, run.ctx, inode, SetAttr(inode.ino, _MODE, op.chmod, 0, 0, 0, 0, 0, 0, op.cred))
        access = access and acl.encode(acl.with_mode(acl.decode(access), inode.mode))
    template = Template(inode, access_acl=access)
    run.keep_template(parent, key, template)
    return template


def _require_quota_before_chown(run: OpenRun, inode: Inode, size: int) -> None:
    """Check the quotas of a file's initial owner and group, which are charged for it until the chown."""
    if run.ctx.accounting.removals.limited_owners(inode):
        run.settle()
        try:
            run.ctx.accounting.require_new_inodes(inode.volume, {(inode.uid, inode.gid): Cost(size, 1)}, 0)
        except FsError as refusal:
            overdraft.take(run.txn, run.ctx, refusal, 0)  # nothing stays in these accounts


_STEPS: Final[dict[type, Callable[[Any, Any], Result]]] = {
    op: _create_file if op is CreateFile else function(op.declared.rules).step  # type: ignore[attr-defined]
    for op in types_that(Does.STEP)
}
