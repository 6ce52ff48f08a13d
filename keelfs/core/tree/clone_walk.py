"""Walks a file or directory tree and yields it as the pieces of a copy. The tree must not change meanwhile.

Permissions
 - The caller must be able to read everything: every file, and every directory with its entries (EACCES, with the path).
 - A copy that root makes keeps the owners and everything else. Any other user becomes the owner of the copy, as with `cp -a`.
   Each file keeps its group if the user is a member, and otherwise gets the user's group. Setuid and setgid bits are cleared
   where an owner changed, and attributes and flags that only root may set are dropped. Only root can copy device nodes (EPERM).
 - The copy grants no access that the source, or a directory above it, denied (inode/protection.py).
 - Quotas and policies are for administrators to set, so no copy has them.
 - If root in a container (`Cred.limited`) makes the copy, owners and modes are kept, but the other restrictions for users
   apply.

The walk is depth first, entries in the order of their cookies. Memory holds only the current path and the files with several
names.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.cluster import formats
from keelfs.core.context import load_known
from keelfs.core.data import extents
from keelfs.core.entry import Cred
from keelfs.core.errors import FsError
from keelfs.core.inode import junctions, xattrs
from keelfs.core.inode.inode_flags import JUNCTION, PAST, PRIVILEGED, TRASH, UNOWNED
from keelfs.core.inode.permission import EXEC, READ, allowed, in_group
from keelfs.core.inode.protection import Loss, Losses, Permissions
from keelfs.core.model import ClonePiece, Inode
from keelfs.core.tree import barriers, trash
from keelfs.core.tree.old_places import has_hidden_entries
from keelfs.core.txn import ReadTxn

#: An inode whose attributes and extents are larger than this is split into several pieces.
PIECE_BYTES: Final = 256 << 10
#: The extra bytes counted for each attribute and each unit of extents.work, so that PIECE_BYTES also limits the work.
_WORK_BYTES: Final = 1024

_INODE_BYTES: Final = 256
_FIELD_BYTES: Final = 20
_SHOWN_BYTES: Final = 4096  # the longest path shown in an error
_SHOWN_LEVELS: Final = 32  # the most levels of a path recorded in Losses
_DIR: Final = 0o4
_DEVICES: Final = (0o2, 0o6)
_ROOT_ONLY_XATTRS: Final = (xattrs.SECURITY, xattrs.TRUSTED)


class _Level(NamedTuple):
    """A directory on the current path."""

    number: int
    name: bytes
    entries: Iterator[tuple[bytes, bytes]]


def pieces(
    txn: ReadTxn,
    top: Inode,
    cred: Cred,
    lost_barriers: Sequence[Permissions] = (),
    losses: Losses | None = None,
    is_archived: Callable[[bytes], bool] = lambda chunk: False,
) -> Iterator[ClonePiece]:
    """Yield all pieces of the copy, its root first. Raises FsError if `cred` may not read something, even with `skip_checks`.

    `lost_barriers` are the permissions of the directories that keep users away from the source, but not from the destination
    (barriers.between). Whatever the copy cannot preserve is recorded in `losses`.
    """

    def copy(inode: Inode, first: ClonePiece, trail: Sequence[_Level]) -> Iterator[ClonePiece]:
        require_readable(txn, inode, cred, trail, first.name)
        first, inode_losses = _with_permissions(txn, inode, cred, first, () if trail else lost_barriers)
        for piece in _inode_pieces(txn, inode, cred, first):
            if Loss.ARCHIVED not in inode_losses and any(is_archived(chunk) for _, chunk in piece.chunks):
                inode_losses.append(Loss.ARCHIVED)
            yield piece
        if inode_losses and losses is not None:
            losses.add(inode_losses, b"/".join([*[level.name for level in trail[-_SHOWN_LEVELS:] if level.name], first.name]))

    yield from copy(top, ClonePiece(0), ())
    if not top.is_dir:
        return
    next_number = 1
    hard_links: dict[int, int] = {}  # source inode -> its number in the copy
    trail = [_Level(0, b"", txn.scan(keys.listings(top.ino)))]
    while trail:
        level = trail[-1]
        for _, value in level.entries:
            ino, kind, name = codec.decode_listing(value)
            number = hard_links.get(ino)
            if number is not None:
                yield ClonePiece(number, level.number, name)
                continue
            inode = load_known(txn, ino)
            yield from copy(inode, ClonePiece(next_number, level.number, name), trail)
            next_number += 1
            if kind == _DIR:
                trail.append(_Level(next_number - 1, name, txn.scan(keys.listings(ino))))
                break
            if inode.nlink > 1:
                hard_links[ino] = next_number - 1
        else:
            trail.pop()


def logged_bytes(batch: Iterable[ClonePiece]) -> int:
    """An upper estimate of the size of these pieces in the log."""
    size = 0
    for piece in batch:
        size += _INODE_BYTES + len(piece.name) + len(piece.target) + len(piece.acl) + len(piece.default_acl)
        size += sum([_FIELD_BYTES + len(name) + len(value) for name, value in piece.xattrs])
        size += sum([_FIELD_BYTES + len(value) for _, value in piece.chunks])
    return size


def weight(piece: ClonePiece) -> int:
    """The bytes that a piece takes in the log, plus a surcharge for the work of applying it."""
    return logged_bytes([piece]) + _WORK_BYTES * len(piece.xattrs) + sum([_weight(value) for _, value in piece.chunks])


def _weight(chunk: bytes) -> int:
    return _WORK_BYTES * extents.work(chunk)


def require_readable(txn: ReadTxn, inode: Inode, cred: Cred, trail: Sequence[_Level] = (), name: bytes = b"") -> None:
    """Raise EACCES or EPERM unless `cred` may copy the inode itself."""
    if _is_real_root(cred):
        return
    if cred.uid and inode.flags & TRASH:
        raise FsError(errno.EACCES, f"{_display_path(trail, name)} belongs to the trash itself; name one of its entries")
    if inode.mode >> 12 in _DEVICES:
        raise FsError(
            errno.EPERM, f"{_display_path(trail, name)} is a device node, which only root can copy, with all its capabilities"
        )
    mask = READ | EXEC if inode.is_dir else READ if inode.is_reg else 0
    if mask and not allowed(txn, inode, mask, cred):
        raise FsError(errno.EACCES, f"{_display_path(trail, name)} cannot be read by user {cred.uid}")


def _is_real_root(cred: Cred) -> bool:
    return cred.uid == 0 and not cred.limited


def _display_path(trail: Sequence[_Level], name: bytes) -> str:
    path = b"/".join([*[level.name for level in trail[1:]], name])
    return path[-_SHOWN_BYTES:].decode("utf-8", "backslashreplace") or "it"


def _with_permissions(
    txn: ReadTxn, inode: Inode, cred: Cred, piece: ClonePiece, lost_barriers: Sequence[Permissions]
) -> tuple[ClonePiece, list[Loss]]:
    """Return an inode's first piece with the copy's permissions, and the kinds of protection that the copy loses.

    The trash's own directories, its entries and junctions become ordinary inodes.
    """
    before = after = barriers.permissions_of(txn, inode)
    if cred.uid:
        after = before.owned_by(cred.uid, inode.gid if in_group(cred, inode.gid) else cred.gid)
    if has_hidden_entries(inode):  # a copy would hide none of them from their owner
        after = after.owned_by(0, inode.gid)
    after = after.copied_by(cred.uid, lost_barriers) if lost_barriers else after
    losses = before.lost_in(after) + (barriers.settings_of(txn, inode) if inode.is_dir else [])
    if inode.flags & JUNCTION and formats.has_0_6(txn):  # release 0.5.0 fails on a loss that it does not know
        losses.append(Loss.JUNCTION)
    flags = 0 if inode.flags & (UNOWNED | JUNCTION) else inode.flags & ~PAST
    if flags & PRIVILEGED and not _is_real_root(cred):
        flags &= ~PRIVILEGED
        losses.append(Loss.FLAGS)
    copy = inode._replace(uid=after.uid, gid=after.gid, mode=after.mode, flags=flags)
    return piece._replace(inode=copy, acl=after.access, default_acl=after.default), losses


def _inode_pieces(txn: ReadTxn, inode: Inode, cred: Cred, piece: ClonePiece) -> Iterator[ClonePiece]:
    """The pieces of one inode; `piece` has its number, name and permissions."""
    if inode.is_symlink:
        piece = piece._replace(target=txn.get(keys.symlink(inode.ino)) or b"")
    size = 0
    attributes: list[tuple[bytes, bytes]] = []
    chunks: list[tuple[int, bytes]] = []
    for key, value in _contents(txn, inode):
        if key[:1] == keys.CHUNK:
            chunks.append((keys.short_at(key, 9), value))
            size += _weight(value)
        elif key[9:] not in (junctions.TARGET, xattrs.POLICY, trash.GATES) and (
            _is_real_root(cred) or not key[9:].startswith(_ROOT_ONLY_XATTRS)
        ):
            attributes.append((key[9:], value))
            size += _WORK_BYTES + len(value)
        # A piece must fit into a log entry. Further pieces carry only the inode's number and more of its contents.
        if size > PIECE_BYTES:
            yield piece._replace(xattrs=tuple(attributes), chunks=tuple(chunks))
            piece, size = ClonePiece(piece.number), 0
            attributes, chunks = [], []
    if piece.inode is not None or attributes or chunks:
        yield piece._replace(xattrs=tuple(attributes), chunks=tuple(chunks))


def _contents(txn: ReadTxn, inode: Inode) -> Iterator[tuple[bytes, bytes]]:
    """An inode's attributes, then its chunks."""
    if inode.xattr_list:
        yield from txn.scan(keys.xattrs(inode.ino))
    if inode.allocated:
        yield from txn.scan(keys.chunks(inode.ino))
