"""create_files: create finished files, all or none. Result: inode and parent of the last one, count, files, parents.

Each file is as a create (exclusive), a commit of its data, a chown, a chmod and a utimens. Files with the same directory, modes
and owners have the same *shape*. The rules of those operations decide each shape once. Directories, accounts and the records of
allocated numbers are written once.

E2BIG if the shapes are too much work together: send fewer files at a time.
"""

from __future__ import annotations

import errno
import stat
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from keelfs.core import keys
from keelfs.core.context import Context, journal_time
from keelfs.core.data import digests, extents, slice_allocations, slices
from keelfs.core.data.slice_uses import SliceUse, merged
from keelfs.core.entry import CreateFiles, NewFile, NewSlice, Result, SetAttr, SetAttrValid
from keelfs.core.errors import FsError
from keelfs.core.inode import acl, acl_store, ancestors
from keelfs.core.inode.inode_flags import require_free
from keelfs.core.inode.permission import without_suid
from keelfs.core.inode.usage import Cost, charged, cost_of
from keelfs.core.model import AT, Inode
from keelfs.core.naming import OPEN, require_name
from keelfs.core.ops import commit_slices, setattr
from keelfs.core.tree import directory, inode_creation
from keelfs.core.txn import WriteTxn
from keelfs.core.write_buffer import WriteBuffer

FILES_MAX: Final = 256
#: A shape is as much work as its directory is deep, plus the bytes of its ACLs and the caller's groups.
_WORK_MAX: Final = 1 << 15
_MODE, _UID, _GID = int(SetAttrValid.MODE), int(SetAttrValid.UID), int(SetAttrValid.GID)


@dataclass(slots=True)
class _Shape:
    """An empty file as it is `created`, and in its `final` state. `sizes`: the charged bytes of each file with this shape."""

    created: Inode
    final: Inode
    acl: bytes
    sizes: list[int] = field(default_factory=list)


@dataclass(slots=True)
class _Directory:
    """`inode`: before the operation. `at_ns`: of its last new name."""

    inode: Inode
    next_cookie: int
    at_ns: int = 0


def apply(txn: WriteTxn, ctx: Context, op: CreateFiles) -> Result:
    if not op.files:
        raise FsError(errno.EINVAL, "the batch has no files")
    buffer = WriteBuffer(txn)
    batch = _Batch(buffer, ctx, op)
    shapes = [batch.shape_of(file) for file in op.files]
    inode_creation.use_allocated(buffer, ctx.session, [file.ino for file in op.files])
    for file, shape in zip(op.files, shapes, strict=True):
        batch.add(file, shape)
    return batch.finish()


class _Batch:
    """Nothing changes before `finish` has passed its checks."""

    def __init__(self, txn: WriteBuffer, ctx: Context, op: CreateFiles) -> None:
        self._txn, self._ctx, self._op = txn, ctx, op
        self._directories: dict[int, _Directory] = {}
        self._ancestors: set[int] = set()
        self._work = 0
        self._shapes: dict[object, _Shape] = {}
        self._files: list[Inode] = []
        self._created: list[Inode] = []  # for each of `_files`: _Shape.created, which has its first owners
        self._uses: list[SliceUse] = []

    def shape_of(self, file: NewFile) -> _Shape:
        key = file.shape, file.data is None and self._op.kill_priv  # only a write clears the set-id bits
        return self._shapes.get(key) or self._shapes.setdefault(key, self._shape(file))

    def add(self, file: NewFile, shape: _Shape) -> None:
        txn, ctx = self._txn, self._ctx
        parent, _, _, _, _, _, name, ino, at_ns, atime_ns, mtime_ns, ctime_ns, data = file
        require_name(name, OPEN)
        if directory.find(txn, parent, name) is not None:
            raise FsError(errno.EEXIST, f"the name exists in directory {parent}")
        if ctx.accounting.is_journaled:
            at_ns, ctime_ns = journal_time(at_ns, ctx.wall_ns), ctx.ctime_ns(journal_time(ctime_ns, ctx.wall_ns))
        else:
            at_ns = ctime_ns = ctx.now_ns
        final = shape.final
        fields: list[int] = [*final]
        fields[AT.ino] = ino
        fields[AT.atime_ns : AT.btime_ns + 1] = atime_ns, mtime_ns, ctime_ns, at_ns
        allocated = 0
        if data is not None:
            fields[AT.size] = data.length
            fields[AT.allocated] = allocated = self._write(ino, final.volume, data)
        if shape.acl:
            fields[AT.acl] = acl_store.use(txn, final.volume, shape.acl)
        inode, place = Inode._make(fields), self._directories[parent]
        directory.store(txn, inode)
        directory.put_entry(txn, parent, name, ino, final.mode >> 12, place.next_cookie)
        place.next_cookie, place.at_ns = place.next_cookie + 1, at_ns
        shape.sizes.append(charged(allocated, final.attribute_bytes))
        self._files.append(inode)
        self._created.append(shape.created)

    def _shape(self, file: NewFile) -> _Shape:
        txn, ctx, cred = self._txn, self._ctx, self._op.cred
        parent = directory.enter(txn, ctx, file.parent, cred)
        directory.require_writable(txn, ctx.accounting.above, parent, cred)
        self._count_work(parent)
        self._directories.setdefault(parent.ino, _Directory(parent, parent.next_cookie))
        mode = stat.S_IFREG | file.mode & 0o7777
        created = inode_creation.prepare(txn, ctx, parent, file.name, mode, cred, file.ino, umask=file.umask)
        inode, access = created.inode, b"".join(created.lists)  # a file has one ACL at most
        require_free(inode)
        if self._op.kill_priv and file.data is not None:
            inode = inode._replace(mode=without_suid(inode.mode))
        if owners := (file.uid is not None) * _UID | (file.gid is not None) * _GID:
            chown = SetAttr(inode.ino, owners, 0, file.uid or 0, file.gid or 0, 0, 0, 0, 0, cred)
            inode = setattr.preview(txn, ctx, inode, chown)
        if file.chmod is not None:
            inode = setattr.preview(txn, ctx, inode, SetAttr(inode.ino, _MODE, file.chmod, 0, 0, 0, 0, 0, 0, cred))
            access = access and acl.encode(acl.with_mode(acl.decode(access), inode.mode))
        return _Shape(created.inode, inode, access)

    def _count_work(self, parent: Inode) -> None:
        above = self._ctx.accounting.above(parent.ino)
        self._ancestors.update(above)
        self._work += (
            len(above) + len(self._op.cred.groups) + (parent.attribute_bytes if parent.acl or parent.default_acl else 0)
        )
        if self._shapes and (self._work > _WORK_MAX or len(self._ancestors) > ancestors.REACH // 2):
            raise FsError(errno.E2BIG, "the files have too many directories, modes or owners; send fewer at a time")

    def _write(self, ino: int, volume: int, data: NewSlice) -> int:
        """Store the contents of a file. Returns its allocated bytes."""
        txn = self._txn
        if data.chunk or data.pos or not data.slice:
            raise FsError(errno.EINVAL, f"the data of inode {ino} is a hole, or does not begin at its start")
        self._uses += commit_slices.require_slices((data,))[0]
        if data.data:
            commit_slices.require_inline_limits(txn, (data,), volume, self._ctx.accounting.settings(volume), self._op.spills)
            txn.put(keys.inline(data.slice), data.data)
        elif not data.joins:
            slice_allocations.require_in_store(self._ctx.accounting.settings(volume), data.slice)
            digests.keep(txn, volume, data.slice, data.size, data.digests)
        value, allocated = extents.of_small_file(data.length, data.slice, data.off, data.size, bool(data.data))
        txn.put(keys.chunk(ino, 0), value)
        return allocated

    def finish(self) -> Result:
        txn, ctx, accounting, last = self._txn, self._ctx, self._ctx.accounting, self._files[-1]
        if self._uses:
            self._uses.sort()  # a pack has the files in the order of their closes, not of their creates
            slice_allocations.write(txn, slice_allocations.prepare(txn, ctx.session, merged(self._uses)))
        for pack, count in Counter([use.slice for use in self._uses if use.joins]).items():
            slices.add_owners(txn, pack, count)
        costs = [(shape.final, Cost(sum(shape.sizes), len(shape.sizes))) for shape in self._shapes.values()]
        places = [(final.parent, cost) for final, cost in costs]
        owners: dict[tuple[int, int], Cost] = {}
        for final, cost in costs:
            owners[final.uid, final.gid] = cost.plus(owners.get((final.uid, final.gid), Cost()))
        accounting.require_new_inodes(last.volume, owners, 0)
        accounting.require_directories(places)
        if any(accounting.removals.limited_owners(one.created) for one in self._shapes.values() if _changes_owners(one)):
            self._require_quota_before_chown()
        for final, cost in costs:
            accounting.charge(final, cost)
        accounting.add_to_directories(places)
        parents = {
            ino: directory.touched(one.inode, ctx._replace(now_ns=one.at_ns), next_cookie=one.next_cookie)
            for ino, one in self._directories.items()
        }
        for parent in parents.values():
            directory.store(txn, parent)
        txn.commit()
        files = tuple(self._files)
        return Result(0, "", last, parents[last.parent], count=len(files), files=files, parents=tuple(parents.values()))

    def _require_quota_before_chown(self) -> None:
        """Until its chown, each file counts for its first owner and group."""
        for prefix, at in ((keys.USER, AT.uid), (keys.GROUP, AT.gid)):
            held: dict[int, Cost] = {}
            for created, file in zip(self._created, self._files, strict=True):
                cost = cost_of(file)
                self._ctx.accounting.require_owner(file.volume, prefix, created[at], cost.plus(held.get(created[at], Cost())))
                held[file[at]] = cost.plus(held.get(file[at], Cost()))


def _changes_owners(shape: _Shape) -> bool:
    return (shape.created.uid, shape.created.gid) != (shape.final.uid, shape.final.gid)
