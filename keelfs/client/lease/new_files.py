"""Short paths for the two most frequent local changes: the create of a file, and its first commit.

They give the same records and results as the state machine, and leave every unusual case to it. The state machine also checks
and builds the first file of a directory. Later files are copies of that *template*, while nothing else changes the directory.
"""

from __future__ import annotations

from dataclasses import dataclass
from stat import S_IFREG, S_ISGID, S_ISUID
from typing import Final

from keelfs.client.lease.local_store import LocalStore
from keelfs.core import keys
from keelfs.core.data import extents
from keelfs.core.entry import Create, Cred, Result
from keelfs.core.model import AT, SPILL_MAX, Inode
from keelfs.core.naming import OPEN, require_name
from keelfs.core.tree import directory
from keelfs.protocol.wire import decode_cred
from keelfs.protos import meta_pb2 as pb

_TYPE_AND_SET_ID: Final = 0o170000 | S_ISUID | S_ISGID


@dataclass(slots=True)
class _Template:
    """`asked`: the mode, umask and caller that gave `inode`. `version`: of the directory after the last such file."""

    asked: tuple[int, int, Cred]
    inode: Inode
    version: int


class NewFiles:
    """The methods return None if the state machine must decide; then nothing has changed. `version`: that of the change."""

    def __init__(self, store: LocalStore) -> None:
        self._store = store
        self._templates: dict[int, _Template] = {}  # by directory

    def learn(self, op: Create, result: Result) -> None:
        """The state machine has applied a create."""
        if result.inode is not None and not result.existed and not result.inode.acl:  # an ACL counts its users
            self._templates[op.parent] = _Template((op.mode, op.umask, op.cred), result.inode, result.inode.version)

    def forget(self, parent: int) -> None:
        self._templates.pop(parent, None)

    def create(self, create: pb.Create, now_ns: int, version: int) -> Result | None:
        """Raises FsError for an invalid name."""
        store, number, name = self._store, create.parent, create.name
        template = self._templates.get(number)
        if template is None or template.asked != (create.mode, create.umask, decode_cred(create.cred)):
            return None
        parent = store.inode(number)
        if parent.version != template.version or store.get(keys.dentry(number, name)) is not None:
            return None
        require_name(name, OPEN)
        template.version, cookie = version, parent.next_cookie
        fields: list[int] = [*template.inode]
        fields[AT.ino] = create.ino
        fields[AT.atime_ns : AT.data_version + 1] = now_ns, now_ns, now_ns, now_ns, version, version  # all times and versions
        inode = store.put_inode(fields)
        directory.put_entry(store, number, name, inode.ino, S_IFREG >> 12, cookie)
        fields = [*parent]
        fields[AT.mtime_ns] = fields[AT.ctime_ns] = now_ns
        fields[AT.next_cookie], fields[AT.version] = cookie + 1, version
        return Result(0, "", inode, store.put_inode(fields), None, None, False, cookie)

    def first_commit(self, commit: pb.CommitSlices, inline_bytes: int, now_ns: int, version: int) -> Result | None:
        """Commit one inline slice into an empty file."""
        pieces, store = commit.slices, self._store
        if len(pieces) != 1:
            return None
        inode, piece = store.inode(commit.ino), pieces[0]
        if inode.size or inode.allocated or inode.flags or inode.xattr_bytes or inode.mode & _TYPE_AND_SET_ID != S_IFREG:
            return None
        data, number, length, mtime_ns = piece.data, piece.slice, piece.len, commit.mtime_ns
        if piece.chunk or piece.pos or piece.off or not 0 < len(data) <= (SPILL_MAX if commit.spills else inline_bytes):
            return None
        fields: list[int] = [*inode]
        value, fields[AT.allocated] = extents.of_small_file(length, number, 0, len(data), True)
        fields[AT.size], fields[AT.ctime_ns] = length, now_ns
        fields[AT.mtime_ns] = mtime_ns if mtime_ns and (mtime_ns < now_ns or commit.dated) else now_ns
        fields[AT.version] = fields[AT.data_version] = version
        store.put(keys.inline(number), data)
        store.put(keys.chunk(inode.ino, 0), value)
        return Result(0, "", store.put_inode(fields))
