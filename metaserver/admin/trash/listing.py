"""One page of a volume's removed files, the newest removals first, at a cost that does not depend on the size of the trash.

A position is the turn of an entry in the trash (core/space/budgets.py). Inside a tree that was removed in one step, one readdir
cookie for each level follows.
"""

from __future__ import annotations

import functools
import unicodedata
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Final, NamedTuple

from keelfs.base.paced import paced
from keelfs.core import keys
from keelfs.core.footprint import find
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.model import DEPTH_MAX, DIRECTORY_TYPE, Inode
from keelfs.core.space import budgets, quotas
from keelfs.core.tree import trash
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.trash_rights import TrashRights
from keelfs.metaserver.activity import claims
from keelfs.metaserver.admin.trash import scanning
from keelfs.metaserver.admin.trash.former_paths import UNKNOWN, FormerPaths, KnownNames, is_within, joined, label_of, origin_of
from keelfs.protocol.wire import PATH_BYTES_MAX
from keelfs.protos import admin_pb2

SHOWN: Final = 50
SHOWN_MAX: Final = 1000
#: A page ends after this many files have been examined, or when their directories' paths or its own have this many bytes.
READ_MAX: Final = 50_000
DIRECTORY_BYTES_MAX: Final = 32 << 20
_PATH_BYTES_MAX: Final = 256 << 10


class _File(NamedTuple):
    """An entry of the trash, or a file inside it. `label` is its path from the entry's directory in the trash."""

    ino: int
    directory: bytes | None
    name: bytes
    label: bytes
    entry: Inode
    has_place: bool


#: A position, and the file there if it may be listed.
type _Step = tuple[tuple[int, ...], _File | None]


def _folded(text: bytes) -> str:
    return unicodedata.normalize("NFC", text.decode(errors="surrogateescape").casefold())


class Listing:
    """Answers one RecentTrash call."""

    def __init__(self, txn: ReadTxn, rights: TrashRights, names: KnownNames, request: admin_pb2.RecentTrashRequest) -> None:
        self._txn = txn
        self._rights = rights
        self._request = request
        self._path = request.path.strip(b"/")
        self._search = _folded(request.search)
        self._depth = admin_pb2.TRASH_DEPTH_CONTENTS if request.search else request.depth
        self._paths = FormerPaths(txn, rights, names, self._path)
        self._hours: dict[int, bytes] = {}
        self._is_shown_entry = functools.cache(self._find_shown_entry)

    async def page(self, *, is_admin: bool) -> admin_pb2.RecentTrashReply:
        txn, reply = self._txn, admin_pb2.RecentTrashReply(is_filtered=bool(self._rights.cred.uid))
        if (record := trash.of_volume(txn, self._rights.top.volume)) is None:
            return reply
        if is_admin:
            account = quotas.of_directory(txn, record.ino)
            reply.bytes, reply.inodes = account.bytes, account.files + account.dirs
        self._hours = {hour.ino: hour.name async for hour in paced(scanning.listed(txn, record.ino))}
        limit, count, size = min(self._request.limit or SHOWN, SHOWN_MAX), 0, 0
        async for position, file in self._steps(self._request.start[: DEPTH_MAX + 1]):
            is_match = file is not None and self._matches(file)
            is_spent = count >= READ_MAX or self._paths.size > DIRECTORY_BYTES_MAX or size > _PATH_BYTES_MAX
            if count and (is_spent or (is_match and len(reply.entries) >= limit)):
                reply.next.extend(position)
                break
            count += 1
            if file is not None and is_match:
                size += self._add(reply, file, is_admin=is_admin)
        return reply

    async def _steps(self, start: Sequence[int]) -> AsyncIterator[_Step]:
        async for turn, ino in paced(scanning.newest_first(self._txn, self._rights.top.volume, start[0] if start else None)):
            file = await self._entry(ino)
            cookies = start[1:] if start and start[0] == turn else ()
            if not cookies:
                yield (turn,), file
            if file is not None and file.entry.is_dir:
                async for step in paced(self._contents(file, (turn,), cookies)):
                    yield step

    async def _entry(self, ino: int) -> _File | None:
        txn = self._txn
        entry = find(txn, ino) if ino else None
        if entry is None or (label := label_of(txn, entry)) is None or not self._rights.shows(entry):
            return None
        parent, name = origin_of(txn, ino, label)
        is_inner = not self._depth and self._is_shown_entry(parent)
        if is_inner and not self._path:
            return None
        directory = await self._paths.of(parent)
        if directory is None and self._rights.cred.uid not in (0, entry.uid):
            return None  # only a secret name may have protected it
        if is_inner and directory != self._path and not is_within(self._path, joined(directory or UNKNOWN, name)):
            return None
        return _File(ino, directory, name, label, entry, directory is not None and parent not in self._paths.homeless)

    def _find_shown_entry(self, ino: int) -> bool:
        """Whether a directory is an entry of the trash that the user sees, or a part of one."""
        inode = find(self._txn, ino)
        while inode is not None and not inode.flags & TRASHED:
            inode = find(self._txn, inode.parent) if inode.parent else None
        return inode is not None and self._rights.shows(inode)

    def _contents(self, top: _File, position: tuple[int, ...], cookies: Sequence[int]) -> Iterator[_Step]:
        """Yield what is inside a removed directory, depth first, beginning at the position with these cookies."""
        levels = [(top, position, cookies, self._children(top, cookies))]
        while levels:
            holder, position, cookies, children = levels[-1]
            if (child := next(children, None)) is None:
                levels.pop()
                continue
            file = _File(child.ino, _path_of(holder), child.name, joined(holder.label, child.name), top.entry, top.has_place)
            below = cookies[1:] if cookies and cookies[0] == child.cookie else ()
            if not below:
                yield (*position, child.cookie), file
            if child.kind == DIRECTORY_TYPE:
                levels.append((file, (*position, child.cookie), below, self._children(file, below)))

    def _children(self, holder: _File, cookies: Sequence[int]) -> Iterator[scanning.Listed]:
        path, inode = _path_of(holder), find(self._txn, holder.ino)
        leads_to_path = path != self._path and is_within(self._path, path)
        is_wanted = leads_to_path or (self._depth == admin_pb2.TRASH_DEPTH_CONTENTS and is_within(path, self._path))
        is_too_deep = len(path) > PATH_BYTES_MAX  # each level would hold longer paths
        if inode is None or not is_wanted or is_too_deep or not self._rights.may_list(inode):
            return iter(())
        return scanning.listed(self._txn, holder.ino, max(cookies[0] - 1, 0) if cookies else 0)

    def _matches(self, file: _File) -> bool:
        if not is_within(path := _path_of(file), self._path):
            return False
        if self._search in _folded(b"/" + path):
            return True
        is_marked = file.ino == file.entry.ino and self._txn.get(keys.xattr(file.ino, claims.MARK)) is not None
        return is_marked and self._search in claims.mark_of(self._txn, file.ino).claim.casefold()

    def _add(self, reply: admin_pb2.RecentTrashReply, file: _File, *, is_admin: bool) -> int:
        """Add a file to the reply, unless it has left the trash meanwhile. Returns the bytes of its paths."""
        txn = self._txn
        inode, owner, removal = find(txn, file.ino), find(txn, file.entry.parent), budgets.find(txn, file.entry.ino)
        if inode is None or not inode.nlink or owner is None or removal is None:
            return 0
        row = reply.entries.add(
            entry=file.label,
            entry_uid=owner.uid,
            hour=self._hours.get(owner.parent, b"").decode(),
            directory=b"/" + (UNKNOWN if file.directory is None else file.directory),
            has_place=file.has_place,
            name=file.name,
            ino=inode.ino,
            removed_ns=file.entry.ctime_ns if removal.origin is None else removal.origin.wall_ns,
            uid=inode.uid,
            is_directory=inode.is_dir,
            size=inode.size,
            bytes=quotas.of_directory(txn, inode.ino).bytes if inode.is_dir and self._rights.may_list(inode) else 0,
            claim=claims.removed_claim(txn, inode) if is_admin else None,
        )
        if not inode.is_dir:
            row.bytes = inode.size
        return len(row.entry) + len(row.directory) + len(row.name)


def _path_of(file: _File) -> bytes:
    return joined(UNKNOWN if file.directory is None else file.directory, file.name)
