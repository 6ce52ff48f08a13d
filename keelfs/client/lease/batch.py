"""Joins consecutive changes of the journal into one Run, which the service applies whole or not at all.

A batch takes the changes that can be steps, and creates. It folds the first commit and the setattrs of a new file into the
file's step. It has no gaps, so the order after a crash holds however the changes of several threads interleave. The journal
keeps the single changes, for a replay.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keelfs.client.attr import Attr, times_of
from keelfs.client.operations import FATTR_GID, FATTR_MODE, FATTR_SIZE, FATTR_UID
from keelfs.core.entry import RUN_WORK_MAX, STEPS_MAX
from keelfs.protocol.wire import is_step
from keelfs.protos import meta_pb2 as pb

#: Below the service's limit, so that a batch fits into one takeover record.
INLINE_MAX: Final = 960 << 10
#: The size of the steps without their data. Long names and lists of groups reach it.
_STEP_BYTES_MAX: Final = 64 << 10
#: A batch is full with so many directories. The service limits the work for their paths.
_DIRECTORIES_FULL: Final = 64
#: And with this much data. The rest is for the files that are still open.
_INLINE_FULL: Final = INLINE_MAX // 2
_STEP_BYTES_FULL: Final = _STEP_BYTES_MAX * 3 // 4
#: And with so many groups and bytes of ACLs, which are half of the work that the service allows. The rest is for further modes.
_WORK_FULL: Final = RUN_WORK_MAX // 4
_SET_ID: Final = 0o6000  # their fate depends on the order of a file's changes, which a batch does not keep


@dataclass(slots=True)
class _File:
    """`attr`: after its last change. `valid`: of all its setattrs. `is_final`: a later step has moved or removed it."""

    create: pb.Request
    attr: bytes
    commit: pb.CommitSlices | None = None
    valid: int = 0
    is_final: bool = False


def begins_batch(request: pb.Request, kind: str) -> bool:
    """Whether a change adds a step to a batch."""
    return kind == "create" or is_step(request, kind)


class Batch:
    """`first`: the version of its first change. `changes`: how many it has. `files`: the new ones. `open_files`: those that
    are not closed yet. `is_full`: it takes no more steps."""

    def __init__(self, first: int, began_s: float) -> None:
        self.first = first
        self.began_s = began_s
        self.changes = 0
        self.open_files: set[int] = set()
        self.is_full = False
        self._steps: list[pb.Request | _File] = []
        self.files: dict[int, _File] = {}
        self._directories: set[int] = set()
        self._inline_bytes = self._step_bytes = self._work = 0
        self._pool = self._reserved_bytes = 0  # the quota that its commits have reserved, as in CommitSlices
        self._at_ns = 0  # of the last change

    def has_data(self, ino: int) -> bool:
        return ino in self.open_files and self.files[ino].commit is not None

    def take(self, request: pb.Request, kind: str, attr: bytes, acl_bytes: int = 0) -> bool:
        """Add the journal's next change, after which its inode has `attr`. `acl_bytes`: the most that the ACLs of its directory
        take. False: it does not fit."""
        if kind == "commit_slices":
            fits = self._commit(request.commit_slices, attr)
        elif kind == "setattr":
            fits = self._setattr(request.setattr, attr)
        else:
            fits = not self.is_full and begins_batch(request, kind) and self._step(request, kind, attr, acl_bytes)
        if fits:
            self.changes += 1
            self._at_ns = request.at_ns
        return fits

    def _step(self, request: pb.Request, kind: str, attr: bytes, acl_bytes: int) -> bool:
        message, step_bytes = getattr(request, kind), self._step_bytes + request.ByteSize()
        if step_bytes > _STEP_BYTES_MAX or (kind == "create" and message.mode & _SET_ID):
            return False
        if kind == "create":
            self._steps.append(self.files.setdefault(message.ino, _File(request, attr)))
            self.open_files.add(message.ino)
        else:
            self._steps.append(request)
            for ino in self.files.keys() & request.expected_inodes if self.files else ():
                self.files[ino].is_final = True
        self._step_bytes = step_bytes
        self._work += acl_bytes // 8
        if message.parent not in self._directories:
            self._directories.add(message.parent)
            self._work += 3 * (acl_bytes + len(message.cred.groups))  # to enter it, for a file, and for a subdirectory
        self.is_full = (
            len(self._steps) >= STEPS_MAX
            or step_bytes >= _STEP_BYTES_FULL
            or len(self._directories) >= _DIRECTORIES_FULL
            or self._work >= _WORK_FULL
        )
        return True

    def _commit(self, commit: pb.CommitSlices, attr: bytes) -> bool:
        file = self.files.get(commit.ino)
        if file is None or file.is_final or file.commit is not None or len(commit.slices) != 1:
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
        self.is_full |= inline_bytes >= _INLINE_FULL
        return True

    def _setattr(self, change: pb.SetAttr, attr: bytes) -> bool:
        file = self.files.get(change.ino)
        if file is None or file.is_final or change.cred != file.create.create.cred:
            return False
        if change.valid & FATTR_SIZE or change.mode & _SET_ID or change.atime_s or change.mtime_s:
            return False
        file.valid, file.attr = file.valid | change.valid, attr
        return True

    def request(self) -> pb.Request | None:
        """Build the run, when the packs are ready. None: send the single changes, because too much data has spilled, or
        because there is only one and it opens no file."""
        if len(self._steps) == 1 and not self.files:
            return None
        request = pb.Request(at_ns=self._at_ns)
        run, inline_bytes = request.run, 0
        run.pool, run.reserved_bytes = self._pool, self._reserved_bytes
        for step in self._steps:
            if isinstance(step, _File):
                inline_bytes += _finish(run.steps.add(at_ns=step.create.at_ns).create_file, step)
            else:
                run.steps.append(step)
        return request if inline_bytes <= INLINE_MAX else None


def _finish(new: pb.CreateFile, file: _File) -> int:
    """Fill in the step of a new file. Returns its inline bytes."""
    create, attr = file.create.create, Attr(file.attr)
    new.parent, new.name, new.ino, new.mode, new.umask = create.parent, create.name, create.ino, create.mode, create.umask
    new.cred.CopyFrom(create.cred)
    new.atime_ns, new.mtime_ns, new.ctime_ns = times_of(attr)
    if file.valid & FATTR_UID:
        new.uid = attr.fields.uid
    if file.valid & FATTR_GID:
        new.gid = attr.fields.gid
    if file.valid & FATTR_MODE:
        new.chmod = attr.fields.mode & 0o7777
    if file.commit is None:
        return 0
    new.data.CopyFrom(piece := file.commit.slices[0])
    new.spills = file.commit.spills
    return len(piece.data)
