"""What a reader of the changelog watches: everything, a volume, or a directory or file in it.

A request names it by a path, and a cursor by its numbers. The numbers win, so a reader follows its directory across renames,
even if another directory has taken the old name. Anybody can forge a cursor, so a tenant is confined by its grant alone.

The history of a path also has the files that were there before (changelog/lineage.py). Such a path need not exist.
"""

from __future__ import annotations

import contextlib
import errno
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from keelfs.core import footprint, reads
from keelfs.core.access.grant import components
from keelfs.core.cluster import history, moves
from keelfs.core.errors import FsError
from keelfs.core.inode import ancestors
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.model import Inode, Volume
from keelfs.core.tree import trash
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.policy import Denied
from keelfs.metaserver.admin.change_privacy import LIST
from keelfs.metaserver.admin.tenant import GrantScope, Tenant
from keelfs.metaserver.changelog.lineage import Lineage
from keelfs.metaserver.errors import AdminError
from keelfs.protocol import wire
from keelfs.protocol.cursors import Cursor, Refusal

#: The inode number of a path that does not exist.
MISSING: Final = (1 << 63) - 1


@dataclass(frozen=True, slots=True)
class Watched:
    """`name` and `path` are from the request. `volume` and `directory` are numbers, or 0 for everything.

    `found` is as in a Cursor.
    """

    txn: ReadTxn
    name: str = ""
    path: bytes = b""
    volume: int = 0
    directory: int = 0
    tenant: Tenant | None = None
    scope: GrantScope | None = None
    found: int = 0
    lineage: Lineage | None = None

    @property
    def below(self) -> int:
        """The inode at or below which a change must be, or 0."""
        return self.directory or (self.scope.subtree.top if self.scope is not None else 0)

    @property
    def move(self) -> moves.Move:
        return moves.find(self.txn, self.volume) if self.volume else moves.NEVER_MOVED

    @property
    def is_in_trash(self) -> bool:
        """Whether the request names a path in the trash."""
        return components(self.path)[:1] == [trash.NAME]

    def as_cursor(self) -> Cursor:
        request = _checksum(self.name, self.path) if self.volume else 0
        return Cursor(volume=self.volume, directory=self.directory, request=request, moves=self.move.moves, found=self.found)

    def absence(self) -> str:
        """Say that the watched volume or directory is gone, or return "" if it is not. Raises Denied."""
        if not self.volume:
            return ""
        try:
            if reads.volume(self.txn, self.volume).destroyed:
                return "the watched volume is being destroyed"
        except FsError:
            return "" if self.move.is_away else "the watched volume was destroyed"
        if not self.below or self.lineage is not None:
            return ""
        inode = footprint.find(self.txn, self.below)
        if inode is None or self._is_removed(inode) or not self._is_granted(inode):
            return "the watched path was removed" + (", or is no longer within your grant" if self.tenant else "")
        return ""

    def _is_removed(self, inode: Inode) -> bool:
        if inode.volume != self.volume or not inode.nlink:
            return True
        if self.is_in_trash:
            return False
        return reads.is_removed(self.txn, inode._replace(parent=inode.ino) if inode.is_dir else inode)

    def _is_granted(self, inode: Inode) -> bool:
        if self.tenant is None or self.scope is None:
            return True
        try:
            scope = self.tenant.scope_of(self.name, self.path)
        except FsError:
            return False
        return scope.subtree.top == self.scope.subtree.top and scope.subtree.contains(inode) and _may_watch(scope, inode)


def find(
    txn: ReadTxn,
    name: str,
    path: bytes,
    cursor: Cursor,
    tenant: Tenant | None,
    find_volume: Callable[[str], Volume],
    *,
    former_files: bool = False,
) -> Watched:
    """Find what a request watches. Raises AdminError, Denied, FsError."""
    if len(path) > wire.PATH_BYTES_MAX:
        raise AdminError(errno.ENAMETOOLONG, "bad-path", f"the path is longer than {wire.PATH_BYTES_MAX} bytes")
    if cursor.volume and name and cursor.request == _checksum(name, path):
        with contextlib.suppress(AdminError, Denied, FsError):  # the cursor's directory may be elsewhere now
            watched = _with_lineage(txn, name, path, tenant, find_volume) if former_files else None
            if watched is not None and watched.volume == cursor.volume and cursor.directory in (watched.directory, MISSING):
                return replace(watched, directory=cursor.directory, found=cursor.found)
        return _by_cursor(Watched(txn, name, path, cursor.volume, cursor.directory, tenant, found=cursor.found))
    watched = _with_lineage(txn, name, path, tenant, find_volume) if former_files else None
    watched = watched or _by_path(txn, name, path, tenant, find_volume)
    # The cursor of a wider watch is fine, because the reader has then seen everything up to it.
    if cursor.volume not in (0, watched.volume) or cursor.directory not in (0, watched.directory):
        advice = "name the same volume and path as then, even if the directory was renamed since"
        raise AdminError(errno.EINVAL, Refusal.BAD_CURSOR, f"the cursor is from a watch of something else; {advice}")
    if cursor.volume and cursor.directory == watched.directory:
        return replace(watched, found=cursor.found)
    return replace(watched, found=history.position(txn).count) if watched.below else watched


def _by_path(txn: ReadTxn, name: str, path: bytes, tenant: Tenant | None, find_volume: Callable[[str], Volume]) -> Watched:
    scope = None
    if tenant is not None:
        inode, scope = tenant.find(name, path)
        _require_watchable(scope, inode)
    elif name:
        root = find_volume(name).root
        inode = reads.at_path(txn, root, path.strip(b"/")) if components(path) else reads.getattr(txn, root)
    elif path:
        raise AdminError(errno.EINVAL, "no-volume", "a path needs a volume")
    else:
        return Watched(txn)
    return Watched(txn, name, path, inode.volume, inode.ino if components(path) else 0, tenant, scope)


def _with_lineage(
    txn: ReadTxn, name: str, path: bytes, tenant: Tenant | None, find_volume: Callable[[str], Volume]
) -> Watched | None:
    """Find a path with its former files. Returns None for the root of a volume or grant, and for a path with `..`."""
    if not (name and components(path)) or b".." in components(path):
        return None
    scope = None if tenant is None else tenant.scope_of(name, path)
    top = find_volume(name).root if scope is None else scope.subtree.top
    if not (names := components(path) if scope is None else scope.names_below(path)):
        return None
    try:
        inode = reads.at_path(txn, top, path.strip(b"/")) if scope is None else scope.resolve(path)
    except FsError as error:
        if error.errno != errno.ENOENT:
            raise
        inode = None
    if scope is not None and inode is not None and inode.is_dir:
        _require_watchable(scope, inode)
    elif scope is not None:  # the directory that has the file or, along a missing path, the last one that exists
        _require_watchable(scope, reads.getattr(txn, scope.along_named()[: len(names)][-1]))
    volume, directory = reads.getattr(txn, top).volume, MISSING if inode is None else inode.ino
    return Watched(txn, name, path, volume, directory, tenant, scope, lineage=Lineage(top, names))


def _by_cursor(watched: Watched) -> Watched:
    if watched.tenant is None:
        return watched
    try:
        txn, scope = watched.txn, watched.tenant.scope_of(watched.name, watched.path)
    except FsError as error:
        raise AdminError(errno.ENOENT, Refusal.REMOVED, "the grant's directory was removed, so this watch has ended") from error
    confined = replace(watched, scope=scope)
    if scope.subtree.volume != watched.volume:
        raise AdminError(errno.ENOENT, Refusal.REMOVED, "the watched volume was destroyed; start a new watch")
    inode = footprint.find(txn, confined.below)
    if inode is not None and scope.subtree.contains(inode):
        _require_watchable(scope, inode)
        if not (scope.subtree.owns(inode) or _is_findable(scope, inode)):
            raise Denied("the watched directory has moved into one that you may not list; start a new watch by its new path")
    return confined


def _is_findable(scope: GrantScope, inode: Inode) -> bool:
    """Whether the grant's users could find a directory of the grant by listing others, from the path that they have named."""
    named = scope.along_named()
    for _ in ancestors.LEVELS:
        if inode.ino in named:
            return True
        if not scope.subtree.permits(inode := reads.getattr(scope.txn, inode.parent), LIST):
            break
    return False


def _may_watch(scope: GrantScope, inode: Inode) -> bool:
    return not scope.limits_users or (inode.is_dir and scope.subtree.permits(inode, LIST) and not inode.flags & TRASH)


def _require_watchable(scope: GrantScope, inode: Inode) -> None:
    if not _may_watch(scope, inode):
        raise Denied("you may watch only a directory that you may list, and see the history only of its entries")


def _checksum(name: str, path: bytes) -> int:
    return zlib.crc32(b"/".join([name.encode(), *components(path)]))
