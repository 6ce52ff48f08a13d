"""Joins consecutive changes of the journal into one Run, which the service applies whole or not at all.

A batch accepts creates, and the changes that can be steps of a run. It merges the preallocation, the first commit and the
setattrs of a new file into the step that creates the file. A batch never skips a change of the journal, so a crash preserves
the order of changes, however several threads interleave them. The journal also keeps the individual changes, in case it must
replay them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from keelfs.client.attr import Attr, times_of
from keelfs.client.operations import FATTR_GID, FATTR_MODE, FATTR_SIZE, FATTR_UID
from keelfs.core.entry import RUN_WORK_MAX, STEPS_MAX
from keelfs.core.model import SPILL_MAX
from keelfs.core.ops.fallocate import KEEP_SIZE
from keelfs.protocol.wire import is_step
from keelfs.protos import meta_pb2 as pb

#: The limit on a batch's inline data. It is below the service's limit, so that a batch fits into one takeover record.
INLINE_MAX: Final = 960 << 10
#: The limit on the size of the steps, excluding file data. Long names and long lists of groups can reach it.
_STEP_BYTES_MAX: Final = 64 << 10
#: A batch is full at this many directories, because the service limits how much work a run may spend on the paths of its
#: directories.
_DIRECTORIES_FULL: Final = 64
#: A batch is full at this much inline data, which leaves room for the data of its files that are still open.
_INLINE_FULL: Final = INLINE_MAX // 2
_STEP_BYTES_FULL: Final = _STEP_BYTES_MAX * 3 // 4
#: A batch is full once the callers' groups and the bytes of ACLs add up to this. The service counts each twice, so this is half
#: of the work that it allows for a run. The other half is left for files with different modes.
_WORK_FULL: Final = RUN_WORK_MAX // 4
# The setuid and setgid bits. A change that sets them is not merged, because whether they survive depends on the order of the
# file's changes, and merging loses that order.
_SET_ID: Final = 0o6000


@dataclass(slots=True)
class _File:
    """A file that the batch creates.

    `attr` has the file's attributes after its last change. `valid` has the FATTR_* bits of all merged setattrs. `is_final` is
    set once a later step has moved or removed the file.
    """

    create: pb.Request
    attr: bytes
    commit: pb.CommitSlices | None = None
    writers: Sequence[int] = ()  # of the commit and the preallocation
    preallocated: int = 0
    valid: int = 0
    is_final: bool = False


def begins_batch(request: pb.Request, kind: str) -> bool:
    """Whether a change adds a step to a batch."""
    return kind == "create" or is_step(request, kind)


class Batch:
    """Consecutive changes of the journal that will be sent as one run.

    `first` is the version of the first change, and `changes` is the number of changes. `files` has the files that the batch
    creates, and `open_files` the subset that is not closed yet. Once `is_full` is set, the batch accepts no more steps.
    """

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
        # The quota pool of the batch's commits, and the reserved bytes that they use.
        self._pool = self._reserved_bytes = 0
        self._at_ns = 0  # the time of the last change

    def has_data(self, ino: int) -> bool:
        return ino in self.open_files and self.files[ino].commit is not None

    def take(self, request: pb.Request, kind: str, attr: bytes, acl_bytes: int = 0) -> bool:
        """Add the journal's next change, and return whether it fits into the batch.

        `attr` has the inode's attributes after the change. `acl_bytes` is an upper bound on the size of its directory's ACLs.
        """
        if kind == "commit_slices":
            fits = self._merge_commit(request.commit_slices, request.writers, attr)
        elif kind == "setattr":
            fits = self._merge_setattr(request.setattr, attr)
        elif kind == "fallocate":
            fits = self._merge_fallocate(request.fallocate, request.writers, attr)
        else:
            fits = not self.is_full and begins_batch(request, kind) and self._add_step(request, kind, attr, acl_bytes)
        if fits:
            self.changes += 1
            self._at_ns = request.at_ns
        return fits

    def _add_step(self, request: pb.Request, kind: str, attr: bytes, acl_bytes: int) -> bool:
        message = getattr(request, kind)
        step_bytes = self._step_bytes + request.ByteSize()
        if step_bytes > _STEP_BYTES_MAX or (kind == "create" and message.mode & _SET_ID):
            return False
        if kind == "create":
            self._steps.append(self.files.setdefault(message.ino, _File(request, attr)))
            self.open_files.add(message.ino)
        else:
            self._steps.append(request)
            # Stop merging into the files that this step moves or removes. A change merged into their create would be applied
            # before this step, although the program made it afterwards.
            for ino in self.files.keys() & request.expected_inodes if self.files else ():
                self.files[ino].is_final = True
        self._step_bytes = step_bytes
        self._work += acl_bytes // 8
        if message.parent not in self._directories:
            self._directories.add(message.parent)
            # The work counts three times: to enter the directory, to create a file, and to create a subdirectory.
            self._work += 3 * (acl_bytes + len(message.cred.groups))
        self.is_full = (
            len(self._steps) >= STEPS_MAX
            or step_bytes >= _STEP_BYTES_FULL
            or len(self._directories) >= _DIRECTORIES_FULL
            or self._work >= _WORK_FULL
        )
        return True

    def _merge_commit(self, commit: pb.CommitSlices, writers: Sequence[int], attr: bytes) -> bool:
        file = self.files.get(commit.ino)
        # A CreateFile step has room for only one slice, at the start of the file.
        if file is None or file.is_final or file.commit is not None or len(commit.slices) != 1:
            return False
        if file.preallocated and writers != file.writers:
            return False
        piece = commit.slices[0]
        inline_bytes = self._inline_bytes + (0 if commit.spills else len(piece.data) + len(piece.digests))
        # A large file stays out of the batch. Its `close` then waits for the log, which adds little to its upload.
        if piece.chunk or piece.pos or not piece.slice or max(inline_bytes, piece.size) > INLINE_MAX:
            return False
        if commit.reserved_bytes:
            # A run names a single quota pool, so it cannot include reservations from a second pool.
            if self._reserved_bytes and commit.pool != self._pool:
                return False
            self._pool, self._reserved_bytes = commit.pool, self._reserved_bytes + commit.reserved_bytes
        file.commit, file.writers, file.attr, self._inline_bytes = commit, writers, attr, inline_bytes
        self.is_full |= inline_bytes >= _INLINE_FULL
        return True

    def _merge_fallocate(self, change: pb.Fallocate, writers: Sequence[int], attr: bytes) -> bool:
        file = self.files.get(change.ino)
        if file is None or file.is_final or change.mode != KEEP_SIZE or change.offset or change.length > SPILL_MAX:
            return False
        if (file.preallocated or file.commit is not None) and writers != file.writers:
            return False
        file.preallocated, file.writers, file.attr = max(file.preallocated, change.length), writers, attr
        return True

    def _merge_setattr(self, change: pb.SetAttr, attr: bytes) -> bool:
        file = self.files.get(change.ino)
        # The step carries only the creator's credentials, so another caller's setattr would be checked as the wrong user.
        if file is None or file.is_final or change.cred != file.create.create.cred:
            return False
        # A truncation fits only if there is nothing to cut, as when a program opens the file from mkstemp(3) again.
        if change.valid & FATTR_SIZE and (change.size or file.commit is not None or file.preallocated):
            return False
        if change.mode & _SET_ID or change.atime_s or change.mtime_s:
            return False
        file.valid, file.attr = file.valid | change.valid, attr
        return True

    def request(self) -> pb.Request | None:
        """Build the request for the run. Call this only when the batch's packs are ready.

        Return None if the changes should be sent individually: either too much data has spilled, or there is only one change
        and it creates no file.
        """
        if len(self._steps) == 1 and not self.files:
            return None
        request = pb.Request(at_ns=self._at_ns, accepted=True)
        run, inline_bytes = request.run, 0
        run.pool, run.reserved_bytes = self._pool, self._reserved_bytes
        for step in self._steps:
            if isinstance(step, _File):
                inline_bytes += _fill_create_step(
                    run.steps.add(at_ns=step.create.at_ns, writers=step.writers).create_file, step
                )
            else:
                run.steps.append(step)
        return request if inline_bytes <= INLINE_MAX else None


def _fill_create_step(step: pb.CreateFile, file: _File) -> int:
    """Fill in the step that creates a file, and return the size of its inline data."""
    create, attr = file.create.create, Attr(file.attr)
    step.parent, step.name, step.ino, step.mode, step.umask = create.parent, create.name, create.ino, create.mode, create.umask
    step.cred.CopyFrom(create.cred)
    step.atime_ns, step.mtime_ns, step.ctime_ns = times_of(attr)
    if file.valid & FATTR_UID:
        step.uid = attr.fields.uid
    if file.valid & FATTR_GID:
        step.gid = attr.fields.gid
    if file.valid & FATTR_MODE:
        step.chmod = attr.fields.mode & 0o7777
    if file.preallocated > attr.fields.size:  # otherwise the data has replaced all of it
        step.preallocated = file.preallocated
    if file.commit is None:
        return 0
    piece = file.commit.slices[0]
    step.data.CopyFrom(piece)
    step.spills = file.commit.spills
    return len(piece.data)
