"""load_nodes: load the next batch of a dump into a volume. Result: count (the batches loaded so far, including this one).

A batch that was already loaded changes nothing, so it may be sent again. The result is EINVAL if an earlier batch is missing,
or if the dump is inconsistent. The state is valid after every batch: directories and the volume's usage reflect exactly the
*nodes* (the dump's inodes) that were loaded so far. So an interrupted load can be resumed, or the volume destroyed like any
other.
"""

from __future__ import annotations

import errno
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.codec import LoadRecord
from keelfs.core.context import Context, load
from keelfs.core.data import digests, extents, slices
from keelfs.core.data.extents import SliceRef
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
from keelfs.core.ops.set_quota import OWNERS, require_valid_limits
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
_LOCAL_SLICE_MASK: Final = (1 << ORIGIN_SHIFT) - 1
_CHUNKS_MAX: Final = FILE_SIZE_MAX // CHUNK_BYTES
_DEPTH_MAX: Final = DEPTH_MAX + 16  # the trash adds levels


def apply(txn: WriteTxn, ctx: Context, op: LoadNodes) -> Result:
    value = txn.get(keys.load(op.volume)) if op.volume < 1 << 32 else None
    if value is None:
        raise FsError(errno.ENOENT, f"volume {op.volume} is not being loaded")
    progress = codec.decode_load(value)
    if op.batch < progress.batches:
        return Result(count=progress.batches)
    if op.batch > progress.batches:
        raise FsError(errno.EINVAL, f"expected batch {progress.batches}, got batch {op.batch}")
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
    """A batch that is being loaded. `txn` is a buffer, so an error discards the whole batch."""

    def __init__(self, txn: WriteBuffer, ctx: Context, volume: int, progress: LoadRecord) -> None:
        self._txn = txn
        self._ctx = ctx
        self._volume = volume
        self._load = progress
        self._origins = dict(progress.origins)
        self._next_node = progress.nodes
        self._directories: dict[int, _Directory] = {}
        # These are collected for `charge`, because accounts must not change while the batch may still be refused.
        # The root inode as begin_load created it, and as the dump describes it.
        self._root: tuple[Inode, Inode] | None = None
        self._new_trees: list[tuple[int, int]] = []  # new directories and their parents
        self._directory_limits: list[tuple[Inode, Limits]] = []
        self._owner_charges: list[tuple[Inode, Cost]] = []  # costs for the owners of these inodes
        self._directory_charges: list[tuple[int, Cost]] = []
        # The trash entries to record: inode -> (name, cookie), or (b"", 0) for an entry that was loaded earlier and has
        # changed.
        self._trash_entries: dict[int, tuple[bytes, int]] = {}
        self._extra_links: list[tuple[Inode, int]] = []  # a file before it got a further name, and that name's directory
        self._depths = {0: -1}  # by inode number; 0 is the parent of the root

    def add(self, node: LoadedNode) -> None:
        """Add a record of the dump: a new node, a hard link to an earlier node, or more chunks of an earlier node."""
        if node.flags & TRASHED:
            node = node._replace(flags=node.flags & ~TRASHED)
        if node.more:
            inode = self._loaded_file(node.more, _REG)
            if inode.nlink > 1:
                raise FsError(errno.EINVAL, f"the dump has chunks of node {node.more} after its second name")
            allocated = inode.allocated + self._put_chunks(inode.ino, inode.size, node)
            grown = inode._replace(allocated=allocated)
            growth = Cost(usage.bytes_of(grown) - usage.bytes_of(inode))
            self._owner_charges.append((inode, growth))
            self._directory_charges.append((inode.parent, growth))
            directory.store(self._txn, grown)
            self._note_change(inode)
        elif node.link:
            inode = self._loaded_file(node.link)
            parent_dir = self._parent_of(node)
            if parent_dir.inode.flags & TRASH:
                node = loaded_trash.adapt_node(self._txn, self._ctx, self._load, parent_dir.inode, node, inode.ino)
            parent = self._add_entry(parent_dir, node, inode.ino, inode.mode >> 12)
            self._directory_charges.append((parent, directory.cost_to_gain(self._txn, self._ctx, inode, parent)))
            self._extra_links.append((inode, parent))
            linked_inode = directory.add_name(self._txn, self._ctx, inode, parent)
            directory.store(self._txn, linked_inode._replace(ctime_ns=inode.ctime_ns))
            self._note_change(inode)
        else:
            self._add_node(node)

    def _note_change(self, inode: Inode) -> None:
        if inode.flags & TRASHED:
            self._trash_entries[inode.ino] = (b"", 0)

    def check_owners(self, owners: tuple[LoadedOwner, ...]) -> None:
        """Raise EINVAL for invalid limits of users and groups."""
        for kind, number, limits in owners:
            if kind not in OWNERS or number > DEFAULT_ID:
                raise FsError(errno.EINVAL, f"there is no owner {number} of kind {kind}")
            if limits is not None:
                require_valid_limits(limits)

    def finish(self) -> None:
        """Store the changed directories and the progress of the load, once for the whole batch."""
        txn, ctx, progress = self._txn, self._ctx, self._load
        for parent in self._directories.values():
            nlink = parent.inode.nlink + parent.subdirs
            inode = parent.inode._replace(nlink=nlink, next_cookie=parent.cookie, version=ctx.version)
            directory.store(txn, inode)
        txn.put(
            keys.load(self._volume), codec.encode_load(progress._replace(nodes=self._next_node, batches=progress.batches + 1))
        )

    def charge(self, txn: WriteTxn, accounting: UsageAccounting) -> None:
        """Charge the accounts. This cannot be undone, so nothing may be refused after it."""
        self._directory_charges += [
            (parent.inode.ino, accounting.charge_files(parent.files)) for parent in self._directories.values()
        ]
        if self._root is not None:
            accounting.change_inode(*self._root)
        accounting.open_trees(self._new_trees)
        for owner, cost in self._owner_charges:
            accounting.charge(owner, cost)
        accounting.add_to_directories(self._directory_charges)
        for inode, limits in self._directory_limits:
            accounting.accounts.limit_tree(inode, limits)
        accounting.add_names(self._volume, len(self._extra_links))
        for inode, parent in self._extra_links:
            accounting.links.count_or_defer(inode, inode.parent, parent)
        for ino, (label, cookie) in self._trash_entries.items():
            loaded_trash.record(txn, accounting, load(txn, ino), label, cookie)

    # --- nodes ---

    def _add_node(self, node: LoadedNode) -> None:
        number, kind, txn = self._next_node, node.mode >> 12, self._txn
        if number >= self._load.nodes_max:
            raise FsError(errno.EINVAL, f"the dump has more than the {number} nodes that it declares")
        if kind not in _TYPES or (number == 0 and kind != _DIR):
            raise FsError(errno.EINVAL, f"node {number} has the mode {node.mode:o}")
        # begin_load has reserved a range, so a node's position in the dump gives its inode number without a table.
        ino = self._load.first_ino + number
        parent = 0
        if number:
            parent_dir = self._parent_of(node)
            if (node.flags | parent_dir.inode.flags) & TRASH:
                node = loaded_trash.adapt_node(txn, self._ctx, self._load, parent_dir.inode, node, ino)
            if parent_dir.inode.flags & (TRASH | IMMUTABLE) == TRASH:
                self._trash_entries[ino] = (node.name, parent_dir.cookie)
            parent = self._add_entry(parent_dir, node, ino, kind)
        elif node.flags & TRASH:
            node = node._replace(flags=0)
        self._next_node = number + 1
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
        inode = self._new_inode(node, ino, parent, size, rdev=node.rdev if kind in _DEVICES else 0, allocated=allocated)
        self._directories[node.parent].files.append(inode)
        directory.store(txn, inode)

    def _add_directory(self, node: LoadedNode, number: int, ino: int, parent: int) -> None:
        self._depths[ino] = self._depth(parent) + 1
        if self._depths[ino] > _DEPTH_MAX:
            raise FsError(errno.ENAMETOOLONG, f"the dump has more than the {DEPTH_MAX} levels of directories that are allowed")
        inode = self._new_inode(node, ino, parent, DIRECTORY_SIZE, is_dir=True)
        if number:
            cost = usage.cost_of(inode)
            self._owner_charges.append((inode, cost))
            self._directory_charges.append((parent, cost))
            is_trash = inode.flags & TRASH and not node.parent
            self._new_trees.append((ino, 0 if is_trash else parent))
        else:
            self._root = (load(self._txn, ino), inode)
        if node.limits is not None:
            require_valid_limits(node.limits)
            self._directory_limits.append((inode, node.limits))
        self._directories[number] = _Directory(inode)  # stored at the end

    def _depth(self, ino: int) -> int:
        """How many levels a directory is below the root."""
        path: list[int] = []
        while ino not in self._depths and len(path) <= _DEPTH_MAX:
            path.append(ino)
            ino = load(self._txn, ino).parent
        base_depth = self._depths.get(ino, 0)
        self._depths.update({ancestor: base_depth + level for level, ancestor in enumerate(reversed(path), 1)})
        return base_depth + len(path)

    def _new_inode(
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
            list_bytes, access, default, attribute_bytes = self._put_attributes(ino, node)
            attributes = (list_bytes, access, default, node.flags, attribute_bytes)
        # Positional arguments, as in inode_creation.new_inode: keyword arguments would make a load 20% slower.
        fields = (Ino(ino), node.mode, node.uid, node.gid, nlink, size, self._volume, parent, rdev, allocated, cookie)
        times = (node.atime_ns, node.mtime_ns, node.ctime_ns, node.btime_ns)
        return Inode(*fields, *times, version, version, *attributes)

    def _add_junction(self, ino: int, node: LoadedNode) -> None:
        if node.mode >> 12 != _DIR or not node.name or not node.flags & IMMUTABLE:
            raise FsError(errno.EINVAL, f"a junction cannot have the mode {node.mode:o} and the flags {node.flags:#x}")
        target = dict(node.xattrs).get(junctions.TARGET, b"").decode("latin-1")
        junctions.require_unlisted(self._txn, self._volume, target)
        junctions.enlist(self._txn, self._volume, ino, target)

    def _loaded_file(self, number: int, kind: int = 0) -> Inode:
        """Return the inode of an earlier node. Raises EINVAL if it is a directory, or not of the file type `kind`, if given."""
        if number >= self._next_node:
            raise FsError(errno.EINVAL, f"the dump refers to node {number} before defining it")
        if number in self._directories:
            raise FsError(errno.EINVAL, f"node {number} is a directory")
        inode = load(self._txn, self._load.first_ino + number)
        if inode.is_dir or (kind and inode.mode >> 12 != kind):
            raise FsError(errno.EINVAL, f"node {number} has the mode {inode.mode:o}")
        return inode

    def _parent_of(self, node: LoadedNode) -> _Directory:
        """The directory that contains the node."""
        parent = self._directories.get(node.parent)
        if parent is None:
            if node.parent >= self._next_node:
                raise FsError(errno.EINVAL, f"the dump refers to directory {node.parent} before defining it")
            inode = load(self._txn, self._load.first_ino + node.parent)
            if not inode.is_dir:
                raise FsError(errno.EINVAL, f"node {node.parent} is not a directory")
            parent = self._directories[node.parent] = _Directory(inode)
        return parent

    def _add_entry(self, parent: _Directory, node: LoadedNode, ino: int, kind: int) -> int:
        """Write the node's entry. Returns the inode number of its directory."""
        name, parent_ino = node.name, parent.inode.ino
        require_name(name, MAKE)
        if self._txn.get(keys.dentry(parent_ino, name)) is not None:
            raise FsError(errno.EINVAL, f"the dump has a name twice in directory {node.parent}")
        directory.put_entry(self._txn, parent_ino, name, ino, kind, parent.cookie)
        parent.cookie += 1
        if kind == _DIR:
            parent.subdirs += 1
            if parent.subdirs + parent.inode.nlink > LINK_MAX:
                raise FsError(errno.EMLINK, f"directory {node.parent} has too many subdirectories")
        return parent_ino

    def _put_attributes(self, ino: int, node: LoadedNode) -> tuple[int, int, int, int]:
        """Write the node's attributes. Returns the inode's fields xattr_list, acl, default_acl and attribute_bytes."""
        names = [name for name, _ in node.xattrs]
        size = 0
        acl_numbers = [0, 0]
        for name, value in node.xattrs:
            existing = self._txn.get(keys.xattr(ino, name[:XATTR_NAME_MAX]))
            if name != junctions.TARGET or existing != value:  # only `_add_junction` may write a junction's target
                if name == xattrs.POLICY and node.mode >> 12 == _DIR and policies.is_valid(value):
                    self._txn.put(keys.policy(self._volume, ino), codec.MARK)
                else:
                    xattrs.require_name(name)
                if name in acl.NAMES or len(value) > XATTR_VALUE_MAX or existing is not None:
                    raise FsError(errno.EINVAL, f"the attribute {name!r} of {len(value)} bytes is invalid or repeated")
                self._txn.put(keys.xattr(ino, name), value)
            size += len(name) + len(value)
        for index, (name, value) in enumerate(zip(acl.NAMES, (node.acl, node.default_acl), strict=True)):
            if value:
                canonical = _canonical_acl(node, name, value)
                acl_numbers[index] = acl_store.use(self._txn, self._volume, canonical)
                names.append(name)
                size += len(name) + len(canonical)
        list_bytes = sum(map(len, names)) + len(names)
        # Allow for one more name, because the trash adds its attribute FULL_NAME even to a list that is already full.
        if list_bytes > XATTR_LIST_MAX + len(trash.FULL_NAME) + 1:
            raise FsError(errno.EINVAL, f"the names of a node's attributes take {list_bytes} bytes")
        return sum(map(xattrs.listed, names)), acl_numbers[0], acl_numbers[1], size

    # --- data ---

    def _put_chunks(self, ino: int, size: int, node: LoadedNode) -> int:
        """Write a file's extents and inline data. Returns the number of allocated bytes."""
        inline = dict(node.inline)
        allocated, last = 0, -1
        for chunk in node.chunks:
            number = chunk.number
            if not last < number < _CHUNKS_MAX:
                raise FsError(errno.EINVAL, f"chunk {number} of a file is repeated, out of order or invalid")
            previous, last = last, number
            extent_list = self._extents(chunk, size - number * CHUNK_BYTES)
            value = extents.encode(extent_list)
            first = number - extents.run_before(value)
            if first <= previous:
                raise FsError(errno.EINVAL, f"chunk {number} of a file implies {number - first} earlier chunks that do not fit")
            if previous < 0 and node.more and self._has_chunks(ino, first):
                raise FsError(errno.EINVAL, f"chunk {number} of a file is repeated, out of order or invalid")
            allocated += extents.allocated(number, value)
            if len(extent_list) > 1 or extent_list[0].inline or chunk.again:  # most files skip this
                self._own_slices(chunk, extents.slices(value), inline)
            if chunk.digests or chunk.classes:
                self._put_digests_and_classes(chunk, extent_list)
            self._txn.put(keys.chunk(ino, number), value)
        if inline:
            raise FsError(errno.EINVAL, f"the dump has inline data of slice {next(iter(inline))}, which no extent uses")
        return allocated

    def _put_digests_and_classes(self, chunk: LoadedChunk, extent_list: list[Extent]) -> None:
        sizes = {extent.slice: extent.size for extent in extent_list if not extent.inline}
        for number, block_digests in chunk.digests:
            slice_id = self._map_slice(number)
            digests.record(self._txn, self._volume, slice_id, sizes.get(slice_id, 0), block_digests)
        for number, name, since_ns in chunk.classes:
            if (slice_id := self._map_slice(number)) in sizes and slice_id != ZEROS:
                slice_classes.record_new(self._txn, self._volume, slice_id, name, since_ns)

    def _has_chunks(self, ino: int, first: int) -> bool:
        """Whether an earlier record of the dump gave the file this chunk or a later one."""
        after = keys.chunk(ino, first - 1) if first else b""
        return next(self._txn.scan(keys.chunks(ino), after), None) is not None

    def _extents(self, chunk: LoadedChunk, end_max: int) -> list[Extent]:
        """Return the chunk's extents, with their slice numbers mapped to this cluster.

        `end_max` is the number of bytes from the start of the chunk to the end of the file. Raises EINVAL if the extents
        violate I11 of docs/internals/invariants.md.
        """
        extent_list, previous_end = [], 0
        if not chunk.extents or len(chunk.extents) % extents.RECORD_BYTES:
            raise FsError(errno.EINVAL, f"{len(chunk.extents)} bytes are not a valid list of extents")
        for pos, length, slice_id, off, size, inline in extents.fields(chunk.extents):
            end = pos + length
            if slice_id == ZEROS:
                is_valid = end <= CHUNK_BYTES and not (size or inline) and (not off or length == CHUNK_BYTES)
            else:
                is_valid = end <= min(CHUNK_BYTES, end_max) and off + length <= size <= CHUNK_BYTES and slice_id > 0
                slice_id = self._map_slice(slice_id)
            if not is_valid or length <= 0 or pos < previous_end:
                raise FsError(errno.EINVAL, f"chunk {chunk.number} has an impossible extent at {pos}, of {length} bytes")
            extent_list.append(Extent(pos, length, slice_id, off, size, inline))
            previous_end = end
        return extent_list

    def _map_slice(self, number: int) -> int:
        """Map a slice number of the dump to its number in this cluster."""
        origin = self._origins.get(number >> ORIGIN_SHIFT)
        if origin is None:
            raise FsError(errno.EINVAL, f"the dump does not say where slice {number} comes from")
        return origin << ORIGIN_SHIFT | number & _LOCAL_SLICE_MASK

    def _own_slices(self, chunk: LoadedChunk, chunk_slices: list[SliceRef], inline: dict[int, bytes]) -> None:
        """Count the chunk's references to slices that were loaded before, and store the data of its new inline slices.

        The stored data is removed from `inline`.
        """
        repeated_ids = {self._map_slice(number) for number in chunk.again}
        dump_numbers = {self._map_slice(number): number for number in inline}
        shared: list[SliceRef] = []
        for ref in chunk_slices:
            if ref.slice in repeated_ids:
                shared.append(ref)
            if not ref.inline:
                continue
            key = keys.inline(ref.slice)
            data = self._txn.get(key)
            if data is None and ref.slice not in repeated_ids and ref.slice in dump_numbers:
                data = inline.pop(dump_numbers[ref.slice])
                self._txn.put(key, data)
            elif ref.slice not in repeated_ids:
                raise FsError(errno.EINVAL, f"the bytes of slice {ref.slice} are missing or repeated")
            if data is None or len(data) != ref.size:
                raise FsError(errno.EINVAL, f"inline slice {ref.slice} does not have the expected {ref.size} bytes")
        slices.share(self._txn, shared)


def _canonical_acl(node: LoadedNode, name: bytes, value: bytes) -> bytes:
    """The ACL in its canonical form; EINVAL if it does not fit the node."""
    entries = acl.decode(value)
    acl.require_valid(entries)
    if name == acl.DEFAULT:
        fits = node.mode >> 12 == _DIR
    else:
        fits = node.mode >> 12 != _LNK and acl.is_extended(entries) and acl.mode_bits(entries) == node.mode & 0o777
    if not fits:
        raise FsError(errno.EINVAL, f"an ACL does not match mode {node.mode:o}")
    return acl.encode(entries)
