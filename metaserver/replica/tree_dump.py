"""Walks through a volume, or part of one, and produces the messages of a dump. The state must not change meanwhile.

The walk is depth-first, so memory is needed only for the current path, for hard-linked files, and for shared slices. Entries
are dumped in the order of their readdir cookies, so the loaded volume lists them in the same order. Orphans, sessions, locks
and the delete queue are not dumped.

A dump numbers the inodes in the order of the walk. The trash comes last, and each removed file refers to its former directory
by such a number. That directory may be in the trash too, and come later than the file. So the trash is walked twice, and the
first pass only assigns the numbers.
"""

from __future__ import annotations

import json
from collections import ChainMap
from collections.abc import Iterator, MutableMapping
from itertools import islice
from typing import Final, NamedTuple

from keelfs.core import codec, keys, reads
from keelfs.core.context import load_known
from keelfs.core.data import digests, extents
from keelfs.core.errors import CorruptState
from keelfs.core.inode import acl_store
from keelfs.core.inode.inode_flags import IMMUTABLE, TRASH, TRASHED
from keelfs.core.inode.protection import Permissions
from keelfs.core.lifecycle import slice_classes
from keelfs.core.model import Inode, Volume
from keelfs.core.numbers import counter
from keelfs.core.space import quotas
from keelfs.core.tree import trash
from keelfs.core.txn import ReadTxn
from keelfs.protos import dump_frames, wide_times
from keelfs.protos.dump_pb2 import Batch, Chunk, End, Header, Inline, Limits, Node, Origin, Owner, Xattr

#: A batch is applied as one log entry, which blocks other operations for a few milliseconds.
BATCH_NODES: Final = 256
BATCH_BYTES: Final = 256 << 10
#: Extents, attributes and ACLs count for more than their size, because loading them takes longer.
_CHUNK_BYTES: Final = 512
_RECORD_BYTES: Final = 128
_ACL_FACTOR: Final = 16
#: The limit on the digests of one chunk. Only a chunk with small blocks and many large slices reaches it. Further digests are
#: omitted, so that the batch fits into a frame.
_DIGESTS_BYTES_MAX: Final = 2 << 20

_DIR: Final = 4
_ONE_EXTENT: Final = 1 + extents.RECORD_BYTES
_INLINE_AT: Final = 1 + 20  # the offset of the byte whose highest bit marks a chunk's first extent as inline


def header(txn: ReadTxn, volume: Volume, root: Inode, *, path: bytes, index: int, cluster_id: str, dump: str) -> Header:
    """Return the header that describes the dump's contents. Raises FsError if the volume no longer exists."""
    dump_header = Header(id=dump, volume=volume.name, settings_json=volume.settings_json, path=path, cluster_id=cluster_id)
    dump_header.index = index
    dump_header.nodes_max = reads.statfs(txn, volume.id).usage.inodes
    settings = json.loads(volume.settings_json or "{}")
    prefix, last = settings.get("prefix", volume.name), counter(txn, keys.NEXT_SLICE) - 1
    dump_header.origins.append(Origin(number=0, prefix=prefix, last=last, uuid=settings.get("uuid", "")))
    for number, origin in settings.get("origins", {}).items():
        borrowed = not origin["owned"]
        dump_header.origins.append(
            Origin(number=int(number), prefix=origin["prefix"], last=origin["last"], borrowed=borrowed, uuid=origin["uuid"])
        )
    return dump_header


def file_of(txn: ReadTxn, dump_header: Header, root: Inode, permissions: Permissions | None = None) -> Iterator[bytes]:
    """Yield the bytes of the whole dump file, frame by frame. If `permissions` are given, they replace those of the root."""
    writer = dump_frames.FrameWriter()
    walk = TreeWalk(txn, root)
    yield writer.start() + writer.frame(dump_frames.HEADER, dump_header.SerializeToString())
    for batch in walk.batches():
        if permissions is not None and walk.end.batches == 1:
            top = batch.nodes[0]
            top.uid, top.mode, top.acl = permissions.uid, permissions.mode, permissions.access
        yield writer.frame(dump_frames.BATCH, batch.SerializeToString())
    yield writer.frame(dump_frames.END, walk.end.SerializeToString())


class _Directory(NamedTuple):
    """A directory on the current path."""

    number: int
    holds_removed: bool  # whether this is a user's directory in the trash
    entries: Iterator[tuple[bytes, bytes]]


class _Step(NamedTuple):
    """A directory entry. `number` is its inode's number in the dump; the inode has been dumped already unless `is_new`."""

    parent: _Directory
    name: bytes
    inode: Inode
    number: int
    is_new: bool


def _walk_entries(
    txn: ReadTxn, top: int, number: int, next_number: int, numbers: MutableMapping[int, int], excluded_ino: int = 0
) -> Iterator[_Step]:
    """Yield every entry below the directory `top`, depth-first.

    `number` is the number of `top` in the dump, and new inodes are numbered from `next_number` on. `numbers` maps the files
    with several names to their numbers, and is updated. The subdirectory `excluded_ino` is skipped.
    """
    stack = [_Directory(number, False, txn.scan(keys.listings(top)))]
    while stack:
        parent = stack[-1]
        for _, value in parent.entries:
            ino, kind, name = codec.decode_listing(value)
            if ino == excluded_ino:
                continue
            inode = load_known(txn, ino)
            if kind != _DIR and inode.nlink > 1:
                earlier_number = numbers.get(ino)
                if earlier_number is not None:
                    yield _Step(parent, name, inode, earlier_number, False)
                    continue
                numbers[ino] = next_number
            yield _Step(parent, name, inode, next_number, True)
            next_number += 1
            if kind == _DIR:
                holds_removed = inode.flags & (TRASH | IMMUTABLE) == TRASH
                stack.append(_Directory(next_number - 1, holds_removed, txn.scan(keys.listings(ino))))
                break
        else:
            stack.pop()


class TreeWalk:
    """One walk through a tree. `end` is complete once `batches` is exhausted."""

    def __init__(self, txn: ReadTxn, root: Inode) -> None:
        self._txn = txn
        self._root = root
        self._numbers: dict[int, int] = {}  # inodes with several names -> their numbers
        self._has_shared_slices = next(iter(txn.scan(keys.SLICE_REFS)), None) is not None
        self._has_classes = slice_classes.has_any(txn)
        self._has_digests = next(iter(txn.scan(keys.DIGESTS)), None) is not None
        self._shared: set[int] = set()  # slices with several owners that were dumped already
        self._size = 0
        # The former directories of the files in the trash: inode -> 1 + its number in the dump, or 0 if the directory is gone.
        self._origins: dict[int, int] = {}
        self.end = End()

    def batches(self) -> Iterator[Batch]:
        """Yield the whole tree as batches of limited size."""
        for nodes in self._node_lists():
            self.end.batches += 1
            yield Batch(nodes=nodes)
        if not self._root.parent:
            owners = self._owners()
            while owner_batch := list(islice(owners, BATCH_NODES)):
                self.end.batches += 1
                yield Batch(owners=owner_batch)

    def _owners(self) -> Iterator[Owner]:
        """Yield the user and group quotas: explicit limits first, then the defaults, then the accounts that inherit those."""
        txn, volume = self._txn, self._root.volume
        for kind in (keys.USER, keys.GROUP):
            group = kind == keys.GROUP
            for number, account in quotas.owners(txn, volume, kind):  # the default limits come last
                if account.limits is not None and not account.inherited:
                    yield Owner(number=number, group=group, limits=Limits(**account.limits._asdict()))
            for number, account in quotas.owners(txn, volume, kind):
                if account.limits is not None and account.inherited:
                    yield Owner(number=number, group=group)

    def _node_lists(self) -> Iterator[list[Node]]:
        batch: list[Node] = []
        for node in self._nodes():
            batch.append(node)
            self._size += 96
            if len(batch) >= BATCH_NODES or self._size >= BATCH_BYTES:
                yield batch
                batch, self._size = [], 0
        if batch:
            yield batch

    def _nodes(self) -> Iterator[Node]:
        root = self._root
        volume_trash = None if root.parent else trash.of_volume(self._txn, root.volume)
        if volume_trash is not None and self._txn.get(keys.inode(volume_trash.ino)) is None:
            volume_trash = None  # this is a snapshot, and the trash was switched on after it
        if volume_trash is not None:
            self._origins = dict.fromkeys(trash.origins(self._txn, volume_trash.ino), 0) | {root.ino: 1}
        yield from self._node(root, 0, b"")
        trash_ino = 0 if volume_trash is None else volume_trash.ino
        yield from self._nodes_of_steps(_walk_entries(self._txn, root.ino, 0, self.end.nodes, self._numbers, trash_ino))
        if volume_trash is None:
            return
        number = self.end.nodes
        for step in _walk_entries(self._txn, volume_trash.ino, number, number + 1, ChainMap({}, self._numbers)):
            if step.inode.ino in self._origins:
                self._origins[step.inode.ino] = 1 + step.number
        self.end.names += 1
        for node in self._node(load_known(self._txn, volume_trash.ino), 0, trash.NAME):
            node.trash_days = volume_trash.days
            yield node
        yield from self._nodes_of_steps(_walk_entries(self._txn, volume_trash.ino, number, number + 1, self._numbers))

    def _nodes_of_steps(self, steps: Iterator[_Step]) -> Iterator[Node]:
        for parent, name, inode, number, is_new in steps:
            self.end.names += 1
            if is_new:
                if inode.ino in self._origins:
                    self._origins[inode.ino] = 1 + number
                nodes = self._node(inode, parent.number, name)
            else:
                self._size += len(name)
                nodes = iter((Node(parent=parent.number, name=name, link=number),))
            if parent.holds_removed:
                nodes = self._with_origin(nodes, name)
            yield from nodes

    def _with_origin(self, nodes: Iterator[Node], label: bytes) -> Iterator[Node]:
        for node in nodes:
            if not node.continues:
                node.removed_from = self._origins.get(trash.origin_of(label, None)[0], 0)
            yield node

    def _node(self, inode: Inode, parent: int, name: bytes) -> Iterator[Node]:
        """Yield the record of an inode that was not dumped yet, and continuation records if its chunks exceed a batch."""
        end, number = self.end, self.end.nodes
        end.nodes += 1
        (_, mode, uid, gid, _, size, _, _, rdev, allocated, _, atime, mtime, ctime, btime, _, _, xattrs, _, _, flags, _) = inode
        (atime_s, atime_ns), (mtime_s, mtime_ns) = wide_times.split(atime), wide_times.split(mtime)
        node = Node(
            parent=parent,
            name=name,
            mode=mode,
            uid=uid,
            gid=gid,
            size=size,
            atime_ns=atime_ns,
            mtime_ns=mtime_ns,
            ctime_ns=ctime,
            btime_ns=btime,
            atime_s=atime_s,
            mtime_s=mtime_s,
        )
        self._size += len(name)
        if flags:
            node.flags = flags & ~TRASHED
        if rdev:
            node.rdev = rdev
        if xattrs:
            self._add_attributes(node, inode)
        if mode >> 12 == _DIR:
            end.directories += 1
            limits = quotas.of_directory(self._txn, inode.ino).limits
            if limits is not None:
                node.limits.CopyFrom(Limits(**limits._asdict()))
        else:
            end.files += 1
            end.bytes += size
            if inode.is_symlink:
                node.target = self._txn.get(keys.symlink(inode.ino)) or b""
        if allocated:
            for key, value in self._txn.scan(keys.chunks(inode.ino)):
                if self._size >= BATCH_BYTES:
                    yield node
                    node = Node(continues=number)
                self._add_chunk(node, keys.short_at(key, 9), value)
        yield node

    def _add_attributes(self, node: Node, inode: Inode) -> None:
        for key, value in self._txn.scan(keys.xattrs(inode.ino)):
            node.xattrs.append(Xattr(name=key[9:], value=value))
            self._size += _RECORD_BYTES + len(key) + len(value)
        acls = [acl_store.load_record(self._txn, number).value if number else b"" for number in (inode.acl, inode.default_acl)]
        node.acl, node.default_acl = acls
        self._size += sum([_RECORD_BYTES + _ACL_FACTOR * len(value) for value in acls if value])

    def _add_chunk(self, node: Node, index: int, value: bytes) -> None:
        chunk = Chunk(index=index, extents=value[1:])
        self._size += _CHUNK_BYTES + _RECORD_BYTES * extents.check(value)
        digests_bytes = 0
        if (
            self._has_shared_slices
            or self._has_digests
            or self._has_classes
            or len(value) != _ONE_EXTENT
            or value[_INLINE_AT] & 0x80
        ):
            for slice_ in extents.slices(value):
                if self._has_shared_slices and self._txn.get(keys.slice_refs(slice_.slice)) is not None:
                    if slice_.slice in self._shared:
                        chunk.shared_slices.append(slice_.slice)
                        continue
                    self._shared.add(slice_.slice)
                if self._has_classes and (slice_class := slice_classes.find(self._txn, slice_.slice)) and slice_class.name:
                    chunk.classes.add(slice=slice_.slice, name=slice_class.name, since_ns=slice_class.since_ns)
                    self._size += _RECORD_BYTES + len(slice_class.name)
                if slice_.inline:
                    data = self._txn.get(keys.inline(slice_.slice))
                    if data is None:
                        raise CorruptState(f"inline slice {slice_.slice} has no bytes")
                    node.inline.append(Inline(slice=slice_.slice, data=data))
                    self._size += len(data)
                elif (
                    self._has_digests
                    and digests_bytes < _DIGESTS_BYTES_MAX
                    and (slice_digests := digests.of_slice(self._txn, slice_.slice))
                ):
                    chunk.digests.add(slice=slice_.slice, digests=slice_digests)
                    digests_bytes += len(slice_digests)
        self._size += digests_bytes
        node.chunks.append(chunk)
