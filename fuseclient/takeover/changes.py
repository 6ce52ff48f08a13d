"""The changes that the metadata service has not answered, and the session that they belong to.

A change is recorded before it is sent or answered under a lease, and with its seq before it is sent (invariant T2). A successor
resumes the session and sends the changes again, so the service applies each exactly once.
"""

from __future__ import annotations

import errno
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from keelfs.core.declaration import Successor
from keelfs.core.operations import changes_with
from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.requests import RecordedRequests
from keelfs.fuseclient.takeover.slots import Section, SlotRecord
from keelfs.fuseclient.takeover.writes import FileWrites, RecordedWrites
from keelfs.protos import meta_pb2 as pb

#: Changes that a successor need not complete. It treats their seqs as answered.
_DISPENSABLE: Final = changes_with(Successor.DROP)
BATCH: Final = "run"
_SEQS: Final = 1024  # the session's record is written again after this many changes
_UNKNOWN: Final = pb.Response(errno=errno.EIO, detail="the session ended before the change was answered").SerializeToString()


class SavedSession(NamedTuple):
    """A session as the takeover records have it. No change has a higher seq than `last_seq`."""

    number: int
    last_seq: int
    volume_id: int
    root: int
    secret: bytes


@dataclass(slots=True, eq=False)
class RecordedChange:
    """`response`: the answer under a lease. A commit covers the writes of `file` up to `mark`. A batch stands for its
    `parts`, whose orders are `first` to `mark`."""

    request: pb.Request
    kind: str
    order: int
    unique: int
    response: bytes = b""
    file: FileWrites | None = None
    mark: int = 0
    slot: int | None = None
    seq: int = 0
    parts: Sequence[RecordedChange] = ()
    is_inherited: bool = False
    first: int = 0

    @property
    def attr(self) -> bytes:
        """The inode's attributes after a change under a lease."""
        return pb.Response.FromString(self.response).attr


class RecordedChanges:
    """The recorded changes of one volume. The names of their outcomes begin with `prefix`."""

    def __init__(self, slots: Section, requests: RecordedRequests, writes: RecordedWrites, prefix: str) -> None:
        self.prefix = prefix
        self._slots = slots
        self._requests = requests
        self._writes = writes
        self.session: SavedSession | None = None
        self._session_slot: int | None = None
        self.sent: dict[int, RecordedChange] = {}  # by seq
        self.unsent: dict[int, RecordedChange] = {}  # made under a lease; by the id() of the request
        self.loss_slot: int | None = None
        self._joined: list[pb.Request] = []  # the parts of the next batch

    # --- loading

    def load_session(self, record: SlotRecord) -> None:
        self._drop_session()
        self.session = SavedSession._make((*kinds.SESSION_HEAD.unpack(record.head), self._slots.data(record.slot)))
        self._session_slot = record.slot

    def load(self, found: list[SlotRecord]) -> None:
        """Call this after loading the writes and outcomes. A change that was recorded again with its seq may be there twice."""
        by_order: dict[int, RecordedChange] = {}
        for record in sorted(found, key=lambda one: (one.order, kinds.CHANGE_HEAD.unpack_from(one.head))):
            seq, unique, mark, first = kinds.CHANGE_HEAD.unpack_from(record.head)
            request = pb.Request.FromString(self._slots.data(record.slot))
            file = self._writes.inherited.get(request.commit_slices.ino)
            response = record.head[kinds.CHANGE_HEAD.size :]
            if record.order in by_order:
                self._drop(by_order[record.order])
            kind = request.WhichOneof("op") or ""
            by_order[record.order] = RecordedChange(request, kind, record.order, unique, response, file, mark, record.slot, seq)
            by_order[record.order].first = first
        for change in by_order.values():
            change.is_inherited = True
            if change.seq:
                self.sent[change.seq] = change
            else:
                self.unsent[id(change.request)] = change
            if change.unique:
                self._requests.expect(change.unique)
            if change.response:
                self._took_effect(change, change.response)
        orders, keys = [change.order for change in self.unsent.values()], list(self.unsent)
        for batch in [change for change in self.sent.values() if change.kind == BATCH]:
            covered = keys[bisect_left(orders, batch.first) : bisect_right(orders, batch.mark)]
            batch.parts = [self.unsent.pop(key) for key in covered if key in self.unsent]

    # --- the session

    def note_session(self, session: SavedSession) -> None:
        """Record the session. It may use some seqs beyond `last_seq`, up to that of `self.session`."""
        session = session._replace(last_seq=session.last_seq + _SEQS)
        slot = self._slots.put(kinds.SESSION, self._slots.next_order(), kinds.SESSION_HEAD.pack(*session[:4]), session[4])
        self._drop_session()
        self.session, self._session_slot = session, slot

    def end_session(self) -> dict[int, int]:
        """Drop the session with its changes. Returns the kernel's request for each seq."""
        self._drop_session()
        uniques = {seq: change.unique for seq, change in self.sent.items()}
        parts = [part for change in self.sent.values() for part in change.parts]
        for change in (*self.sent.values(), *parts, *self.unsent.values()):
            self._failed(change)
            self._drop(change)
        self.sent.clear()
        self.unsent.clear()
        return uniques

    def _drop_session(self) -> None:
        if self._session_slot is not None:
            self._slots.drop(self._session_slot)
        self.session = self._session_slot = None

    def note_loss(self) -> None:
        if self.loss_slot is None:
            self.loss_slot = self._slots.put(kinds.LOSS, self._slots.next_order(), b"")

    def loss_reported(self) -> None:
        if self.loss_slot is not None:
            self._slots.drop(self.loss_slot)
            self.loss_slot = None

    # --- one change

    def made_here(self, request: pb.Request, response: pb.Response, waits: bool) -> None:
        """Track a change that was applied under a lease. Unless it `waits` in the journal, `submitted` follows at once."""
        change = self.unsent[id(request)] = self._new(request, request.WhichOneof("op") or "", request.id)
        change.response = response.SerializeToString()
        if waits:
            self._record(change)

    def join(self, requests: list[pb.Request]) -> None:
        """Note that the next batch is sent in place of these changes, which have waited."""
        self._joined = requests

    def submitted(self, request: pb.Request, unique: int) -> None:
        """Record a change to which the session has given its seq."""
        kind = request.WhichOneof("op") or ""
        if kind == BATCH:
            change = self._new(request, kind, 0)
            change.parts = [self.unsent.pop(id(one)) for one in self._joined]
            change.first, change.mark, self._joined = change.parts[0].order, change.parts[-1].order, []
        elif request.at_ns:
            change = self.unsent.pop(id(request))
        elif kind in _DISPENSABLE:
            return
        else:
            change = self._new(request, kind, unique)
        change.seq = request.seq
        self.sent[change.seq] = change
        self._record(change)

    def answered(self, seq: int, response: pb.Response) -> None:
        """Call this before the session acknowledges the seq: then the service forgets the result."""
        change = self.sent.pop(seq, None)
        if change is None:
            return
        if not response.errno:
            for one in (*change.parts, change):  # a batch goes last: a successor would send the parts that it leaves
                if one.unique in self._requests.open:
                    self._took_effect(one, one.response or response.SerializeToString())
                elif not one.response:  # under a lease, a commit's record has dropped its writes already
                    self._took_effect(one, b"")
                self._drop(one)
            return
        if change.parts:  # the replay sends them
            self._take_apart(change)
        elif change.response:  # it is sent again, or set aside
            change.seq = 0
            self.unsent[id(change.request)] = change
            self._record(change)
            return
        elif response.errno == errno.ESTALE:
            self._failed(change)
        self._drop(change)

    def _take_apart(self, batch: RecordedChange) -> None:
        """The parts were recorded before their pack was stored. They must refer to it now, because later commits join it."""
        files = [step.create_file for step in batch.request.run.steps]
        packed = {file.ino: file.data for file in files if file.HasField("data") and not file.data.data}
        for part in batch.parts:
            self.unsent[id(part.request)] = part
            commit = part.request.commit_slices
            if commit.ino in packed:
                commit.spills = False
                commit.slices[0].CopyFrom(packed[commit.ino])
                self._record(part)

    def set_aside(self, requests: list[pb.Request]) -> None:
        """Drop those of these changes that are unsent, and note the loss: they will never be applied."""
        for request in requests:
            if (change := self.unsent.pop(id(request), None)) is not None:
                self.note_loss()
                self._drop(change)

    def _new(self, request: pb.Request, kind: str, unique: int) -> RecordedChange:
        change = RecordedChange(request, kind, self._slots.next_order(), unique)
        if kind == "commit_slices":
            change.file, change.mark = self._writes.committing.get(request.commit_slices.ino, (None, 0))
        return change

    def _record(self, change: RecordedChange) -> None:
        head = kinds.CHANGE_HEAD.pack(change.seq, change.unique, change.mark, change.first) + change.response
        kind = kinds.BATCH if change.kind == BATCH else kinds.CHANGE
        slot = self._slots.put(kind, change.order, head, change.request.SerializeToString())
        self._drop(change)
        change.slot = slot
        if change.response and change.file is not None:
            self._took_effect(change, b"")

    def _took_effect(self, change: RecordedChange, response: bytes) -> None:
        if change.file is not None:
            change.file.committed(change.mark, append=change.request.commit_slices.append)
        elif change.unique:
            self._requests.keep(change.unique, self.prefix + change.kind, response, is_inherited=change.is_inherited)

    def _failed(self, change: RecordedChange) -> None:
        """Record that a change is lost, or that its outcome is unknown."""
        if change.response:
            self.note_loss()
        self._requests.keep(change.unique, self.prefix + change.kind, _UNKNOWN, again=True, is_inherited=change.is_inherited)

    def _drop(self, change: RecordedChange) -> None:
        if change.slot is not None:
            self._slots.drop(change.slot)
