"""grow_clone: one step of a copy that shares its source's slices. Result: count = inodes of the copy so far.

The copy is a separate tree (or file) that clients cannot see: its root has no parent, and only the key CLONE refers to it. The
contents were read from a snapshot, which keeps their slices alive (background/clones.py). If the snapshot was deleted and a
slice has been freed, the step fails with ENODATA.

The copy is charged to its owners and the volume as it grows, and to the directories above it when it gets its name
(ops/clone.py). EINVAL for a step that is out of sequence.
"""

from __future__ import annotations

import errno
from typing import Final

from keelfs.core import codec, keys, numbers
from keelfs.core.codec import CloneRecord
from keelfs.core.context import Context, load_volume
from keelfs.core.data import extents
from keelfs.core.data.slices import is_freed, share
from keelfs.core.entry import GrowClone, Result
from keelfs.core.errors import FsError
from keelfs.core.inode import acl, acl_store, xattrs
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.inode.usage import Cost, bytes_of, cost_of
from keelfs.core.model import FIRST_COOKIE, ClonePiece, Ino, Inode
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn, WriteTxn
from keelfs.core.write_buffer import WriteBuffer

NUMBERS_MAX: Final = 1 << 48


def apply(txn: WriteTxn, ctx: Context, op: GrowClone) -> Result:
    value = txn.get(keys.clone(op.session, op.seq))
    clone = _new_clone(txn, op) if value is None else codec.decode_clone(value)
    if op.inodes_done != clone.used:
        raise FsError(errno.EINVAL, f"the copy has {clone.used} inodes, but the step expects {op.inodes_done}")
    buffer = WriteBuffer(txn)
    step = _Step(buffer, ctx, clone)
    for piece in op.pieces:
        step.add(piece)
    ctx.accounting.require_new_inodes(clone.volume, step.costs(), len(step.further_names))
    buffer.commit()
    if value is None:
        txn.put(keys.NEXT_INO, codec.encode_counter(clone.first + clone.numbers))
    step.finish(txn)
    txn.put(keys.clone(op.session, op.seq), codec.encode_clone(clone._replace(used=step.used)))
    return Result(count=step.used)


def _new_clone(txn: ReadTxn, op: GrowClone) -> CloneRecord:
    load_volume(txn, op.volume, loading=True)
    if not 0 < op.inodes_max <= NUMBERS_MAX or not op.pieces:
        raise FsError(errno.EINVAL, f"a copy must have 1 to {NUMBERS_MAX} inodes")
    return CloneRecord(op.volume, numbers.next_free(txn, keys.NEXT_INO, op.inodes_max), op.inodes_max, 0)


class _Step:
    """One step of a copy.

    `add` only writes to a buffer, so that an error discards the whole step. `finish` makes the changes that cannot be undone.
    """

    def __init__(self, txn: WriteBuffer, ctx: Context, clone: CloneRecord) -> None:
        self._txn = txn
        self._ctx = ctx
        self._clone = clone
        self._before: dict[int, Inode | None] = {}  # None: the inode is new
        self._after: dict[int, Inode] = {}
        self.further_names: list[tuple[int, int]] = []  # (file, directory) for each additional hard link
        self.used = clone.used

    def add(self, piece: ClonePiece) -> None:
        """Add a piece to the copy.

        Raises EINVAL if it is out of sequence, ENODATA if a slice was freed, and ENOENT or EEXIST if another operation has
        changed the copy.
        """
        ino = self._clone.first + piece.number
        if piece.inode is not None:
            self._create_inode(ino, piece, piece.inode)
        inode = self._inode(ino)
        if piece.name:
            self._add_name(inode, piece)
        for name, value in piece.xattrs:
            inode = xattrs.changed(inode, name, None, value)
            self._txn.put(keys.xattr(ino, name), value)
        allocated = sum([self._add_chunk(ino, index, value) for index, value in piece.chunks])
        if piece.xattrs or allocated:
            self._after[ino] = inode._replace(allocated=inode.allocated + allocated, version=self._ctx.version)

    def _create_inode(self, ino: int, piece: ClonePiece, source: Inode) -> None:
        if piece.number != self.used or self.used >= self._clone.numbers or (not piece.name) != (not piece.number):
            raise FsError(errno.EINVAL, f"unexpected inode {piece.number} in a copy of {self.used} inodes")
        self.used += 1
        now, version = self._ctx.now_ns, self._ctx.version
        acls = (piece.acl, piece.default_acl)
        access, default = [acl_store.use(self._txn, self._clone.volume, value) if value else 0 for value in acls]
        self._before[ino] = None
        inode = source._replace(
            ino=Ino(ino),
            nlink=2 if source.is_dir else 1,
            volume=self._clone.volume,
            parent=self._clone.first + piece.parent if piece.name else 0,
            allocated=0,
            next_cookie=FIRST_COOKIE if source.is_dir else 0,
            ctime_ns=now,
            btime_ns=now,
            version=version,
            data_version=version,
            xattr_list=0,
            acl=access,
            default_acl=default,
            attribute_bytes=0,
        )
        for name, value in zip(acl.NAMES, acls, strict=True):
            inode = xattrs.changed(inode, name, None, value or None)
        self._after[ino] = inode
        if source.is_symlink:
            self._txn.put(keys.symlink(ino), piece.target)

    def _add_name(self, inode: Inode, piece: ClonePiece) -> None:
        parent = self._inode(self._clone.first + piece.parent)
        if not parent.is_dir or not parent.nlink or self._txn.get(keys.dentry(parent.ino, piece.name)) is not None:
            raise FsError(errno.EEXIST, f"directory {parent.ino} of the copy has changed since the last step")
        if piece.inode is None:
            self.further_names.append((inode.ino, parent.ino))
        directory.put_entry(self._txn, parent.ino, piece.name, inode.ino, inode.mode >> 12, parent.next_cookie)
        self._after[parent.ino] = parent._replace(next_cookie=parent.next_cookie + 1, nlink=parent.nlink + inode.is_dir)

    def _add_chunk(self, ino: int, index: int, value: bytes) -> int:
        """Add a chunk. Returns the number of allocated bytes."""
        slices = extents.slices(value)
        for held_slice in slices:
            if is_freed(self._txn, held_slice):
                raise FsError(errno.ENODATA, f"slice {held_slice.slice} was freed")
        share(self._txn, slices)
        self._txn.put(keys.chunk(ino, index), value)
        return extents.allocated(index, value)

    def _inode(self, ino: int) -> Inode:
        """The inode with the changes of this step."""
        inode = self._after.get(ino)
        if inode is None:
            value = self._txn.get(keys.inode(ino)) if ino < self._clone.first + self.used else None
            if value is None:
                raise FsError(errno.ENOENT, f"inode {ino} of the copy is gone")
            inode = self._before[ino] = self._after[ino] = codec.decode_inode(ino, value)
            if inode.flags & TRASHED or not inode.nlink:
                raise FsError(errno.ENOENT, f"inode {ino} of the copy was removed")
        return inode

    def costs(self) -> dict[tuple[int, int], Cost]:
        """The cost of the step by uid and gid."""
        costs: dict[tuple[int, int], Cost] = {}
        for ino, after in self._after.items():
            before = self._before[ino]
            cost = cost_of(after) if before is None else Cost(bytes_of(after) - bytes_of(before))
            owner = (after.uid, after.gid)
            costs[owner] = costs[owner].plus(cost) if owner in costs else cost
        return costs

    def finish(self, txn: WriteTxn) -> None:
        """Charge the accounts and store the inodes, after the buffer was committed."""
        accounting, after = self._ctx.accounting, self._after
        new_inodes = [inode for ino, inode in after.items() if self._before[ino] is None]
        # New directories get their accounts first, because the charges below walk up through them.
        accounting.open_trees([(inode.ino, inode.parent) for inode in new_inodes if inode.is_dir])
        charges = [(inode.parent, cost_of(inode)) for inode in new_inodes]
        for ino, inode in after.items():
            before = self._before[ino]
            if before is None:
                accounting.add_inode(inode)
            else:
                accounting.change_inode(before, inode)
        for ino, parent in self.further_names:
            charges.append((parent, directory.cost_to_gain(txn, self._ctx, after[ino], parent)))
            first_parent, after[ino] = after[ino].parent, directory.add_name(txn, self._ctx, after[ino], parent)
            accounting.links.count_or_defer(after[ino], first_parent, parent)
        accounting.add_names(self._clone.volume, len(self.further_names))
        accounting.add_to_directories(charges)
        # Store the inodes last, because adding the hard links has changed them.
        for inode in after.values():
            directory.store(txn, inode)
