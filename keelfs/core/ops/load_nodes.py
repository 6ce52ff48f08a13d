"""load_nodes: add the next part of a dump to the volume that is loaded from it. Result: count (of batches, after this one).

A batch that was already loaded changes nothing, so it may be sent again. A batch that would leave a gap is EINVAL, as is a dump
that contradicts itself. After every batch the state is as valid as after any other operation: directories have the entries
loaded so far, and the ledger what was loaded. So an interrupted load can be continued, or the volume destroyed like any other.
"""

from __future__ import annotations

import errno
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.codec import LoadRecord
from keelfs.core.context import Context, load
from keelfs.core.data import digests, extents, slices
from keelfs.core.data.extents import Held
from keelfs.core.entry import LoadNodes, Result
from keelfs.core.errors import FsError
from keelfs.core.inode import acl, acl_store, junctions, usage, xattrs
from keelfs.core.inode.inode_flags import IMMUTABLE, JUNCTION, TRASH, TRASHED
from keelfs.core.inode.usage import Cost
from keelfs.core.invariants import policies
from keelfs.core.lifecycle import slice_classes
from keelfs.core.loaded import LoadedChunk, LoadedNode, LoadedOwner
from keelfs.core.model import (
    CHUNK_BYTES,
    DEPTH_MAX,
    DIRECTORY_SIZE,
    FILE_SIZE_MAX,
    FIRST_COOKIE,
    LINK_MAX,
    ORIGIN_SHIFT,
    SYMLINK_MAX,
    XATTR_LIST_MAX,
    XATTR_NAME_MAX,
    XATTR_VALUE_MAX,
    ZEROS,
    Extent,
    Ino,
    Inode,
    Limits,
)
from keelfs.core.naming import MAKE, require_name
from keelfs.core.ops.set_quota import OWNERS, require_sound
from keelfs.core.space.accounting import UsageAccounting
from keelfs.core.space.accounts import DEFAULT_ID
from keelfs.core.tree import directory, loaded_trash, trash
from keelfs.core.txn import WriteTxn
from keelfs.core.write_buffer import WriteBuffer

_DIR: Final = 4
_REG: Final = 8
_LNK: Final = 10
_DEVICES: Final = (2, 6)
_TYPES: Final = frozenset({1, *_DEVICES, _DIR, _REG, _LNK, 12})
_LOCAL: Final = (1 << ORIGIN_SHIFT) - 1
_CHUNKS_MAX: Final = FILE_SIZE_MAX // CHUNK_BYTES
_DEPTH_MAX: Final = DEPTH_MAX + 16  # the trash has levels of its own


def apply(txn: WriteTxn, ctx: Context, op: LoadNodes) -> Result:
    value = txn.get(keys.load(op.volume)) if op.volume < 1 << 32 else None
    if value is None:
        raise FsError(errno.ENOENT, f"volume {op.volume} is not being loaded")
    progress = codec.decode_load(value)
    if op.batch < progress.batches:
        return Result(count=progress.batches)
    if op.batch > progress.batches:
        raise FsError(errno.EINVAL, f"batch {op.batch} comes after {progress.batches}")
    buffer = WriteBuffer(txn)
    batch = _Batch(buffer, ctx, op.volume, progress)
    for node in op.nodes:
        batch.add(node)
    batch.check_owners(op.owners)
    batch.finish()
    buffer.commit()
    batch.charge(txn, ctx.accounting)
    for kind, number, limits in op.owners:
        ctx.accounting.accounts.limit_owner(op.volume, OWNERS[kind], number, limits)
    return Result(count=progress.batches + 1)


class _Directory:
    """A directory of the dump to which entries are added."""

    __slots__ = ("cookie", "files", "inode", "subdirs")

    def __init__(self, inode: Inode) -> None:
        self.inode = inode
        self.files: list[Inode] = []  # new files, not charged yet
        self.cookie = inode.next_cookie
        self.subdirs = 0


class _Batch:
    """A batch that is being loaded. `txn` is a buffer, so an error refuses the whole batch."""

    def __init__(self, txn: WriteBuffer, ctx: Context, volume: int, progress: LoadRecord) -> None:
        self._txn = txn
        self._ctx = ctx
        self._volume = volume
        self._load = progress
        self._origins = dict(progress.origins)
        self._next = progress.nodes
        self._directories: dict[int, _Directory] = {}
        # For `charge`, because accounts cannot be changed while the batch may still be refused:
        self._root: tuple[Inode, Inode] | None = None  # as created, and as in the dump
        self._opened: list[tuple[int, int]] = []  # new directories and their parents
        self._limits: list[tuple[Inode, Limits]] = []  # of directories
        self._owners: list[tuple[Inode, Cost]] = []  # costs for the owners of these inodes
        self._places: list[tuple[int, Cost]] = []  # costs for directories
        self._removed: dict[int, tuple[bytes, int]] = {}  # entries of the trash: the name and cookie of new ones
        self._names = 0  # further names of files
        self._depths = {0: -1}  # by inode; 0 is above the root

    def add(self, node: LoadedNode) -> None:
        """Add a new node, another name of a node, or more chunks of one."""
        if node.flags & TRASHED:
            node = node._replace(flags=node.flags & ~TRASHED)
        if node.more:
            inode = self._earlier(node.more, _REG)
            if inode.nlink > 1:
                raise FsError(errno.EINVAL, f"the dump has chunks of node {node.more} after its second name")
            allocated = inode.allocated + self._put_chunks(inode.ino, inode.size, node)
            grown = inode._replace(allocated=allocated)
            more = Cost(usage.bytes_of(grown) - usage.bytes_of(inode))
            self._owners.append((inode, more))
            self._places.append((inode.parent, more))
            directory.store(self._txn, grown)
            self._note_change(inode)
        elif node.link:
            inode = self._earlier(node.link)
            above = self._above(node)
            if above.inode.flags & TRASH:
                node = loaded_trash.fit(self._txn, self._ctx, self._load, above.inode, node, inode.ino)
            parent = self._enter(above, node, inode.ino, inode.mode >> 12)
            self._places.append((parent, directory.cost_to_gain(self._txn, self._ctx, inode, parent)))
            self._names += 1
            named = directory.add_name(self._txn, self._ctx, inode, parent)
            directory.store(self._txn, named._replace(ctime_ns=inode.ctime_ns))
            self._note_change(inode)
        else:
            self._add_node(node)

    def _note_change(self, inode: Inode) -> None:
        if inode.flags & TRASHED:
            self._removed[inode.ino] = (b"", 0)

    def check_owners(self, owners: tuple[LoadedOwner, ...]) -> None:
        """Raise EINVAL for invalid limits of users and groups."""
        for kind, number, limits in owners:
            if kind not in OWNERS or number > DEFAULT_ID:
                raise FsError(errno.EINVAL, f"there is no owner {number} of kind {kind}")
            if limits is not None:
                require_sound(limits)

    def finish(self) -> None:
        """Write the records that are written once for all nodes."""
        txn, ctx, before = self._txn, self._ctx, self._load
        for one in self._directories.values():
            inode = one.inode._replace(nlink=one.inode.nlink + one.subdirs, next_cookie=one.cookie, version=ctx.version)
            directory.store(txn, inode)
        txn.put(keys.load(self._volume), codec.encode_load(before._replace(nodes=self._next, batches=before.batches + 1)))

    def charge(self, txn: WriteTxn, accounting: UsageAccounting) -> None:
        """Charge the accounts. This cannot be undone, so nothing may be refused after it."""
        self._places += [(one.inode.ino, accounting.charge_files(one.files)) for one in self._directories.values()]
        if self._root is not None:
            accounting.change_inode(*self._root)
        accounting.open_trees(self._opened)
        for owner, cost in self._owners:
            accounting.charge(owner, cost)
        accounting.add_to_directories(self._places)
        for inode, limits in self._limits:
            accounting.accounts.limit_tree(inode, limits)
        accounting.add_names(self._volume, self._names)
        for ino, (label, cookie) in self._removed.items():
            loaded_trash.record(txn, accounting, load(txn, ino), label, cookie)

    # --- nodes ---

    def _add_node(self, node: LoadedNode) -> None:
        number, kind, txn = self._next, node.mode >> 12, self._txn
        if number >= self._load.nodes_max:
            raise FsError(errno.EINVAL, f"the dump has more than the {number} nodes that it speaks of")
        if kind not in _TYPES or (number == 0 and kind != _DIR):
            raise FsError(errno.EINVAL, f"node {number} has the mode {node.mode:o}")
        # begin_load has reserved a range, so a node's place in the dump gives its inode number without a table.
        ino = self._load.first_ino + number
        parent = 0
        if number:
            above = self._above(node)
            if (node.flags | above.inode.flags) & TRASH:
                node = loaded_trash.fit(txn, self._ctx, self._load, above.inode, node, ino)
            if above.inode.flags & (TRASH | IMMUTABLE) == TRASH:
                self._removed[ino] = (node.name, above.cookie)
            parent = self._enter(above, node, ino, kind)
        elif node.flags & TRASH:
            node = node._replace(flags=0)
        self._next = number + 1
        if kind == _DIR:
            self._add_directory(node, number, ino, parent)
            return
        size = node.size
        allocated = 0
        if kind == _REG:
            if size > FILE_SIZE_MAX:
                raise FsError(errno.EINVAL, f"node {number} has {size} bytes")
            if node.chunks or node.inline:
                allocated = self._put_chunks(ino, size, node)
        elif kind == _LNK:
            size = len(node.target)
            if not 0 < size <= SYMLINK_MAX:
                raise FsError(errno.EINVAL, f"the symbolic link {number} has a target of {size} bytes")
            txn.put(keys.symlink(ino), node.target)
        inode = self._made(node, ino, parent, size, rdev=node.rdev if kind in _DEVICES else 0, allocated=allocated)
        self._directories[node.parent].files.append(inode)
        directory.store(txn, inode)

    def _add_directory(self, node: LoadedNode, number: int, ino: int, parent: int) -> None:
        self._depths[ino] = self._depth(parent) + 1
        if self._depths[ino] > _DEPTH_MAX:
            raise FsError(errno.ENAMETOOLONG, f"the dump has more than the {DEPTH_MAX} levels of directories that are allowed")
        inode = self._made(node, ino, parent, DIRECTORY_SIZE, is_dir=True)
        if number:
            self._owners.append((inode, cost := usage.cost_of(inode)))
            self._places.append((parent, cost))
            is_trash = inode.flags & TRASH and not node.parent
            self._opened.append((ino, 0 if is_trash else parent))
        else:
            self._root = (load(self._txn, ino), inode)
        if node.limits is not None:
            require_sound(node.limits)
            self._limits.append((inode, node.limits))
        self._directories[number] = _Directory(inode)  # stored at the end

    def _depth(self, ino: int) -> int:
        """How many levels a directory is below the root."""
        passed: list[int] = []
        while ino not in self._depths and len(passed) <= _DEPTH_MAX:
            passed.append(ino)
            ino = load(self._txn, ino).parent
        above = self._depths.get(ino, 0)
        self._depths.update({one: above + level for level, one in enumerate(reversed(passed), 1)})
        return above + len(passed)

    def _made(
        self, node: LoadedNode, ino: int, parent: int, size: int, *, rdev: int = 0, allocated: int = 0, is_dir: bool = False
    ) -> Inode:
        """Create the node's inode."""
        version, nlink, cookie = self._ctx.version, 1, 0
        if is_dir:
            nlink, cookie = 2, FIRST_COOKIE
        attributes = (0, 0, 0, node.flags, 0)
        if node.flags & JUNCTION:
            self._add_junction(ino, node)
        if node.xattrs or node.acl or node.default_acl:
            listed, access, default, attribute_bytes = self._put_attributes(ino, node)
            attributes = (listed, access, default, node.flags, attribute_bytes)
        # By position, as in inode_creation.new_inode: with names, a load would take a fifth longer.
        fields = (Ino(ino), node.mode, node.uid, node.gid, nlink, size, self._volume, parent, rdev, allocated, cookie)
        times = (node.atime_ns, node.mtime_ns, node.ctime_ns, node.btime_ns)
        return Inode(*fields, *times, version, version, *attributes)

    def _add_junction(self, ino: int, node: LoadedNode) -> None:
        if node.mode >> 12 != _DIR or not node.name or not node.flags & IMMUTABLE:
            raise FsError(errno.EINVAL, f"a junction cannot have the mode {node.mode:o} and the flags {node.flags:#x}")
        target = dict(node.xattrs).get(junctions.TARGET, b"").decode("latin-1")
        junctions.require_unlisted(self._txn, self._volume, target)
        junctions.enlist(self._txn, self._volume, ino, target)

    def _earlier(self, number: int, kind: int = 0) -> Inode:
        """A node that was loaded before and is not a directory."""
        if number >= self._next:
            raise FsError(errno.EINVAL, f"the dump speaks of node {number} before it comes")
        if number in self._directories:
            raise FsError(errno.EINVAL, f"node {number} is a directory")
        inode = load(self._txn, self._load.first_ino + number)
        if inode.is_dir or (kind and inode.mode >> 12 != kind):
            raise FsError(errno.EINVAL, f"node {number} has the mode {inode.mode:o}")
        return inode

    def _above(self, node: LoadedNode) -> _Directory:
        """The directory that contains the node."""
        parent = self._directories.get(node.parent)
        if parent is None:
            if node.parent >= self._next:
                raise FsError(errno.EINVAL, f"the dump speaks of directory {node.parent} before it comes")
            inode = load(self._txn, self._load.first_ino + node.parent)
            if not inode.is_dir:
                raise FsError(errno.EINVAL, f"node {node.parent} is no directory")
            parent = self._directories[node.parent] = _Directory(inode)
        return parent

    def _enter(self, parent: _Directory, node: LoadedNode, ino: int, kind: int) -> int:
        """Write the node's entry. Returns the inode number of its directory."""
        name, at = node.name, parent.inode.ino
        require_name(name, MAKE)
        if self._txn.get(keys.dentry(at, name)) is not None:
            raise FsError(errno.EINVAL, f"the dump has a name twice in directory {node.parent}")
        directory.put_entry(self._txn, at, name, ino, kind, parent.cookie)
        parent.cookie += 1
        if kind == _DIR:
            parent.subdirs += 1
            if parent.subdirs + parent.inode.nlink > LINK_MAX:
                raise FsError(errno.EMLINK, f"directory {node.parent} has too many subdirectories")
        return at

    def _put_attributes(self, ino: int, node: LoadedNode) -> tuple[int, int, int, int]:
        """Write the node's attributes. Returns the inode's fields xattr_list, acl, default_acl and attribute_bytes."""
        names, size, numbers = [name for name, _ in node.xattrs], 0, [0, 0]
        for name, value in node.xattrs:
            before = self._txn.get(keys.xattr(ino, name[:XATTR_NAME_MAX]))
            if name != junctions.TARGET or before != value:  # only `_add_junction` writes that one
                if name == xattrs.POLICY and node.mode >> 12 == _DIR and policies.is_valid(value):
                    self._txn.put(keys.policy(self._volume, ino), codec.MARK)
                else:
                    xattrs.require_name(name)
                if name in acl.NAMES or len(value) > XATTR_VALUE_MAX or before is not None:
                    raise FsError(errno.EINVAL, f"the attribute {name!r} of {len(value)} bytes cannot be")
                self._txn.put(keys.xattr(ino, name), value)
            size += len(name) + len(value)
        for at, (name, value) in enumerate(zip(acl.NAMES, (node.acl, node.default_acl), strict=True)):
            if value:
                good = _good_acl(node, name, value)
                numbers[at] = acl_store.use(self._txn, self._volume, good)
                names.append(name)
                size += len(name) + len(good)
        listed = sum(map(len, names)) + len(names)
        if listed > XATTR_LIST_MAX + len(trash.FULL_NAME) + 1:  # the trash adds this one even to a full list
            raise FsError(errno.EINVAL, f"the names of a node's attributes take {listed} bytes")
        return sum(map(xattrs.listed, names)), numbers[0], numbers[1], size

    # --- data ---

    def _put_chunks(self, ino: int, size: int, node: LoadedNode) -> int:
        """Write a file's extents and inline data. Returns the number of allocated bytes."""
        inline = dict(node.inline)
        covered, last = 0, -1
        for chunk in node.chunks:
            number = chunk.number
            if not last < number < _CHUNKS_MAX:
                raise FsError(errno.EINVAL, f"chunk {number} of a file is repeated, out of order or invalid")
            before, last = last, number
            row = self._extents(chunk, size - number * CHUNK_BYTES)
            value = extents.encode(row)
            first = number - extents.run_before(value)
            if first <= before:
                raise FsError(errno.EINVAL, f"chunk {number} of a file stands for {number - first} more that it does not have")
            if before < 0 and node.more and self._has_chunks(ino, first):
                raise FsError(errno.EINVAL, f"chunk {number} of a file is repeated, out of order or invalid")
            covered += extents.allocated(number, value)
            if len(row) > 1 or row[0].inline or chunk.again:  # not in most files
                self._own(chunk, extents.slices(value), inline)
            if chunk.digests or chunk.classes:
                self._describe_slices(chunk, row)
            self._txn.put(keys.chunk(ino, number), value)
        if inline:
            raise FsError(errno.EINVAL, f"the dump has bytes of slice {next(iter(inline))}, which no extent wants")
        return covered

    def _describe_slices(self, chunk: LoadedChunk, row: list[Extent]) -> None:
        sizes = {one.slice: one.size for one in row if not one.inline}
        for number, given in chunk.digests:
            slice_id = self._slice(number)
            digests.keep(self._txn, self._volume, slice_id, sizes.get(slice_id, 0), given)
        for number, name, since_ns in chunk.classes:
            if (slice_id := self._slice(number)) in sizes and slice_id != ZEROS:
                slice_classes.keep(self._txn, self._volume, slice_id, name, since_ns)

    def _has_chunks(self, ino: int, first: int) -> bool:
        """Whether an earlier record of the dump gave the file this chunk or a later one."""
        after = keys.chunk(ino, first - 1) if first else b""
        return next(self._txn.scan(keys.chunks(ino), after), None) is not None

    def _extents(self, chunk: LoadedChunk, end_max: int) -> list[Extent]:
        """The chunk's extents with the slice numbers of this cluster.
        EINVAL if they violate I11 of docs/internals/invariants.md. `end_max`:
        bytes up to the end of the file."""
        row, before = [], 0
        if not chunk.extents or len(chunk.extents) % extents.RECORD_BYTES:
            raise FsError(errno.EINVAL, f"{len(chunk.extents)} bytes are no extents")
        for pos, length, slice_id, off, size, inline in extents.fields(chunk.extents):
            end = pos + length
            if slice_id == ZEROS:
                sound = end <= CHUNK_BYTES and not (size or inline) and (not off or length == CHUNK_BYTES)
            else:
                sound = end <= min(CHUNK_BYTES, end_max) and off + length <= size <= CHUNK_BYTES and slice_id > 0
                slice_id = self._slice(slice_id)
            if not sound or length <= 0 or pos < before:
                raise FsError(errno.EINVAL, f"chunk {chunk.number} has an impossible extent at {pos}, of {length} bytes")
            row.append(Extent(pos, length, slice_id, off, size, inline))
            before = end
        return row

    def _slice(self, number: int) -> int:
        """The number here of a slice of the dump."""
        origin = self._origins.get(number >> ORIGIN_SHIFT)
        if origin is None:
            raise FsError(errno.EINVAL, f"the dump does not say where slice {number} comes from")
        return origin << ORIGIN_SHIFT | number & _LOCAL

    def _own(self, chunk: LoadedChunk, all_held: list[Held], inline: dict[int, bytes]) -> None:
        """Make the chunk an owner of its slices: the first one, or a further one."""
        again = {self._slice(number) for number in chunk.again}
        given = {self._slice(number): number for number in inline}
        shared: list[Held] = []
        for held in all_held:
            if held.slice in again:
                shared.append(held)
            if not held.inline:
                continue
            key = keys.inline(held.slice)
            data = self._txn.get(key)
            if data is None and held.slice not in again and held.slice in given:
                data = inline.pop(given[held.slice])
                self._txn.put(key, data)
            elif held.slice not in again:
                raise FsError(errno.EINVAL, f"the bytes of slice {held.slice} are missing, or come twice")
            if data is None or len(data) != held.size:
                raise FsError(errno.EINVAL, f"slice {held.slice} has not its {held.size} bytes")
        slices.share(self._txn, shared)


def _good_acl(node: LoadedNode, name: bytes, value: bytes) -> bytes:
    """The ACL in its canonical form; EINVAL if it does not fit the node."""
    entries = acl.decode(value)
    acl.require_valid(entries)
    if name == acl.DEFAULT:
        fits = node.mode >> 12 == _DIR
    else:
        fits = node.mode >> 12 != _LNK and acl.says_more(entries) and acl.mode_bits(entries) == node.mode & 0o777
    if not fits:
        raise FsError(errno.EINVAL, f"an ACL does not go with mode {node.mode:o}")
    return acl.encode(entries)
