"""Joins consecutive changes of the journal into one CreateFiles, which the service applies whole or not at all.

A batch takes creates, and the first commit and the setattrs of the files that it creates. It has no gaps, so the order after a
crash holds however the changes of several threads interleave. The journal keeps the single changes, for a replay.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keelfs.client.attr import Attr, times_of
from keelfs.client.operations import FATTR_GID, FATTR_MODE, FATTR_SIZE, FATTR_UID
from keelfs.core.ops.create_files import FILES_MAX
from keelfs.protos import meta_pb2 as pb

#: Below the service's limit, so that a batch fits into one takeover record.
INLINE_MAX: Final = 960 << 10
#: A batch with so many directories takes no more files. The service limits the work for their paths.
_DIRECTORIES_FULL: Final = 64
#: A batch with this much inline data takes no more files. The rest is for those that are still open.
_INLINE_FULL: Final = INLINE_MAX // 2
_SET_ID: Final = 0o6000  # their fate depends on the order of a file's changes, which a batch does not keep


@dataclass(slots=True)
class _File:
    """`attr`: after its last change. `valid`: of all its setattrs."""

    create: pb.Request
    attr: bytes
    commit: pb.CommitSlices | None = None
    valid: int = 0


class Batch:
    """`first`: the version of its first change. `changes`: how many it has. `open_files`: those that are not closed yet."""

    def __init__(self, first: int, began_s: float) -> None:
        self.first = first
        self.began_s = began_s
        self.changes = 0
        self.open_files: set[int] = set()
        self._files: dict[int, _File] = {}
        self._directories: set[int] = set()
        self._cred: pb.Cred | None = None
        self._inline_bytes = 0
        self._pool = self._reserved_bytes = 0  # the quota that its commits have reserved, as in CommitSlices
        self._at_ns = self._seen = 0  # as in Request: of the last change, and of the first

    @property
    def is_full(self) -> bool:
        return (
            len(self._files) >= FILES_MAX or self._inline_bytes >= _INLINE_FULL or len(self._directories) >= _DIRECTORIES_FULL
        )

    def has_data(self, ino: int) -> bool:
        return ino in self.open_files and self._files[ino].commit is not None

    def take(self, request: pb.Request, kind: str, attr: bytes) -> bool:
        """Add the journal's next change, after which its inode has `attr`. False: it does not fit."""
        if kind == "create":
            fits = self._create(request, attr)
        elif kind == "commit_slices":
            fits = self._commit(request.commit_slices, attr)
        else:
            fits = kind == "setattr" and self._setattr(request.setattr, attr)
        if fits:
            self.changes += 1
            self._at_ns = max(self._at_ns, request.at_ns)
        return fits

    def _create(self, request: pb.Request, attr: bytes) -> bool:
        create = request.create
        if self._cred is None:
            self._cred, self._seen = create.cred, request.seen
        if create.mode & _SET_ID or create.cred != self._cred or self.is_full:
            return False
        self._files[create.ino] = _File(request, attr)
        self._directories.add(create.parent)
        self.open_files.add(create.ino)
        return True

    def _commit(self, commit: pb.CommitSlices, attr: bytes) -> bool:
        file = self._files.get(commit.ino)
        if file is None or file.commit is not None or len(commit.slices) != 1:
            return False
        piece = commit.slices[0]
        inline_bytes = self._inline_bytes + (0 if commit.spills else piece.size)  # this also keeps large files out
        if piece.chunk or piece.pos or not piece.slice or inline_bytes > INLINE_MAX:
            return False
        if commit.reserved_bytes:
            if self._reserved_bytes and commit.pool != self._pool:
                return False
            self._pool, self._reserved_bytes = commit.pool, self._reserved_bytes + commit.reserved_bytes
        file.commit, file.attr, self._inline_bytes = commit, attr, inline_bytes
        return True

    def _setattr(self, change: pb.SetAttr, attr: bytes) -> bool:
        file = self._files.get(change.ino)
        if file is None or change.valid & FATTR_SIZE or change.mode & _SET_ID or change.atime_s or change.mtime_s:
            return False
        if change.cred != self._cred:
            return False
        file.valid, file.attr = file.valid | change.valid, attr
        return True

    def request(self) -> pb.Request | None:
        """Call this when the packs are ready. None: send the single changes, because too much data has spilled."""
        request = pb.Request(at_ns=self._at_ns, seen=self._seen)
        message, inline_bytes = request.create_files, 0
        message.cred.CopyFrom(self._cred or pb.Cred())
        message.pool, message.reserved_bytes = self._pool, self._reserved_bytes
        for ino, file in self._files.items():
            create, attr, new = file.create.create, Attr(file.attr), message.files.add()
            new.parent, new.name, new.ino, new.mode, new.umask = create.parent, create.name, ino, create.mode, create.umask
            new.at_ns = file.create.at_ns
            new.atime_ns, new.mtime_ns, new.ctime_ns = times_of(attr)
            if file.commit is not None:
                piece = file.commit.slices[0]
                new.data.CopyFrom(piece)
                inline_bytes += len(piece.data)
                message.spills |= file.commit.spills
            if file.valid & FATTR_UID:
                new.uid = attr.fields.uid
            if file.valid & FATTR_GID:
                new.gid = attr.fields.gid
            if file.valid & FATTR_MODE:
                new.chmod = attr.fields.mode & 0o7777
        return request if inline_bytes <= INLINE_MAX else None
