"""The changes that the metadata service has not answered, and the session that they belong to.

A change is recorded with its seq before it is sent. A change under a lease is also recorded before the kernel gets its answer
(invariant T2). After a takeover, the new worker (the *successor*) resumes the session and sends the changes again with the same
seqs, so the service applies each exactly once. If the service refuses one that had no early reply, the successor forgets it,
and serves the kernel's request anew.
"""

from __future__ import annotations

import errno
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from keelfs.base.errors import FsError, Refusal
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
_RESERVED_SEQS: Final = 1024  # how many seqs each record of the session reserves in advance
_UNKNOWN_OUTCOME: Final = pb.Response(
    errno=errno.EIO, detail="the session ended before the change was answered"
).SerializeToString()


class SavedSession(NamedTuple):
    """A session as it is saved in the takeover records. `last_seq` is an upper bound of the seqs in use."""

    number: int
    last_seq: int
    volume_id: int
    root: int
    secret: bytes


@dataclass(slots=True, eq=False)
class RecordedChange:
    """A change that the service has not answered yet.

    `order` is the change's position among the records, and `unique` is the number of the kernel's request, or 0. `response` is
    the local answer if the change was made under a lease.

    `mark` has two uses. In a commit, it is the order of the last write of `file` that the commit covers. In a *batch*, which is
    a run that is sent in place of the changes in `parts`, `first` and `mark` are the orders of the first and the last part.
    """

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
    """The recorded changes of one volume.

    A change's outcome is saved in `requests` under a name: `prefix`, followed by the kind of the operation.
    """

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
        self.confirmed = 0  # EarlyReplies.confirmed of earlier workers
        self._confirmed_slot: int | None = None
        self._next_batch: list[pb.Request] = []  # the parts of the next batch

    # --- loading

    def load_session(self, record: SlotRecord) -> None:
        self._drop_session()
        self.session = SavedSession._make((*kinds.SESSION_HEAD.unpack(record.head)[:4], self._slots.data(record.slot)))
        self._session_slot = record.slot

    def load_confirmed(self, record: SlotRecord) -> None:
        (self.confirmed,) = kinds.CONFIRMED_HEAD.unpack(record.head)
        self._replace_confirmed(record.slot)

    def load(self, records: list[SlotRecord]) -> None:
        """Load the changes of earlier workers. Call this after loading the writes and the outcomes."""
        by_order: dict[int, RecordedChange] = {}
        for record in sorted(records, key=lambda record: (record.order, kinds.CHANGE_HEAD.unpack_from(record.head))):
            seq, unique, mark, first = kinds.CHANGE_HEAD.unpack_from(record.head)
            request = pb.Request.FromString(self._slots.data(record.slot))
            file = self._writes.inherited.get(request.commit_slices.ino)
            response = record.head[kinds.CHANGE_HEAD.size :]
            # If a worker died while replacing a change's record, both the old and the new record exist. Keep the one with the
            # seq, which sorts last.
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
            # A change under a lease has already taken effect. Record its outcome, so that a resent request does not repeat it.
            # For a commit, drop the writes that it covers, so that they are not replayed.
            if change.response:
                self._took_effect(change, change.response)
        # The parts of a batch keep their own records, without a seq. Move them back into their batch, or they would be
        # sent twice.
        orders = [change.order for change in self.unsent.values()]
        keys = list(self.unsent)
        for batch in [change for change in self.sent.values() if change.kind == BATCH]:
            covered = keys[bisect_left(orders, batch.first) : bisect_right(orders, batch.mark)]
            batch.parts = [self.unsent.pop(key) for key in covered if key in self.unsent]

    # --- the session

    def note_session(self, session: SavedSession) -> None:
        """Record the session, and reserve further seqs beyond its `last_seq`. `self.session.last_seq` is then the limit."""
        session = session._replace(last_seq=session.last_seq + _RESERVED_SEQS)
        # Write the new record before dropping the old one. Otherwise a crash in between would lose the session.
        slot = self._slots.put(
            kinds.SESSION, self._slots.next_order(), kinds.SESSION_HEAD.pack(*session[:4], 0), session.secret
        )
        self._drop_session()
        self.session, self._session_slot = session, slot

    def end_session(self) -> dict[int, int]:
        """Drop the session with its changes. Returns the number of the kernel's request for each unanswered seq."""
        self._drop_session()
        self.confirmed = 0
        self._replace_confirmed(None)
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
        """Record that changes were lost, so that an fsync reports it even after a takeover."""
        if self.loss_slot is None:
            self.loss_slot = self._slots.put(kinds.LOSS, self._slots.next_order(), b"")

    def loss_reported(self) -> None:
        if self.loss_slot is not None:
            self._slots.drop(self.loss_slot)
            self.loss_slot = None

    # --- one change

    def applied_locally(self, request: pb.Request, response: pb.Response, waits: bool) -> None:
        """Track a change that was applied under a lease.

        `waits` means that the change stays in the journal for a while. It is then recorded now, before the kernel gets its
        answer (invariant T2). Otherwise `submitted` is called at once, and records the change.
        """
        change = self.unsent[id(request)] = self._new(request, request.WhichOneof("op") or "", request.id)
        change.response = response.SerializeToString()
        if waits:
            self._record(change)

    def note_confirmed(self, number: int) -> None:
        """Record an early reply. Call this before the kernel gets the answers to the changes up to `number`."""
        self._replace_confirmed(self._slots.put(kinds.CONFIRMED, self._slots.next_order(), kinds.CONFIRMED_HEAD.pack(number)))

    def _replace_confirmed(self, slot: int | None) -> None:
        if self._confirmed_slot is not None:
            self._slots.drop(self._confirmed_slot)
        self._confirmed_slot = slot

    def skipped(self, request: pb.Request, outcome: FsError | None) -> None:
        """Drop a change under a lease that the journal does not send. `outcome` is as in early_replies.Outcome."""
        if (change := self.unsent.pop(id(request), None)) is None:
            return
        if isinstance(outcome, Refusal):
            self._requests.forget(change.unique, self.prefix + change.kind)
        elif outcome is not None:
            self._failed(change)
        elif change.unique in self._requests.open:
            self._took_effect(change, change.response)
        self._drop(change)

    def join(self, requests: list[pb.Request]) -> None:
        """Note that the next batch is sent in place of these changes from the journal."""
        self._next_batch = requests

    def submitted(self, request: pb.Request, unique: int) -> None:
        """Record a change to which the session has given its seq."""
        kind = request.WhichOneof("op") or ""
        if kind == BATCH:
            change = self._new(request, kind, 0)
            change.parts = [self.unsent.pop(id(part)) for part in self._next_batch]
            change.first, change.mark = change.parts[0].order, change.parts[-1].order
            self._next_batch = []
        elif request.at_ns:  # made under a lease, so `applied_locally` already tracks it
            change = self.unsent.pop(id(request))
        elif kind in _DISPENSABLE:
            return
        else:
            change = self._new(request, kind, unique)
        change.seq = request.seq
        self.sent[change.seq] = change
        self._record(change)

    def answered(self, seq: int, response: pb.Response) -> None:
        """Update the records with the service's answer to a change.

        Call this before the session acknowledges the seq. The service then forgets the result, so a successor could not get it
        again.
        """
        change = self.sent.pop(seq, None)
        if change is None:
            return
        if not response.errno:
            # Drop a batch only after its parts. In the opposite order, a crash in between would leave parts without a batch,
            # and a successor would send them again. Likewise, save each outcome before dropping its change, or a resent request
            # would repeat the change (invariant T3).
            for member in (*change.parts, change):
                if member.unique in self._requests.open:
                    self._took_effect(member, member.response or response.SerializeToString())
                # Only without a lease. Under a lease, `_record` has already dropped the writes that a commit covers.
                elif not member.response:
                    self._took_effect(member, b"")
                self._drop(member)
            return
        if change.parts:  # the batch was refused, so the journal will resend its parts
            self._split_batch(change)
        # The change was made under a lease, and the program has seen it succeed. Keep it until it is resent or set aside.
        elif change.response:
            change.seq = 0
            self.unsent[id(change.request)] = change
            self._record(change)
            return
        elif response.errno == errno.ESTALE:
            self._failed(change)
        self._drop(change)

    def _split_batch(self, batch: RecordedChange) -> None:
        """Turn the parts of a refused batch back into unsent changes.

        The commits among the parts were recorded before their data was stored in a pack. Record them again with a reference to
        the pack, because later commits join that pack.
        """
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
        """Drop the unsent changes among `requests`, which will never be applied, and record the loss."""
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
        # Write the new record before dropping the old one, so that a crash in between cannot lose the change.
        slot = self._slots.put(kind, change.order, head, change.request.SerializeToString())
        self._drop(change)
        change.slot = slot
        # A successor will send this commit, so the writes that it covers must not be replayed as well (invariant T4).
        if change.response and change.file is not None:
            self._took_effect(change, b"")

    def _took_effect(self, change: RecordedChange, response: bytes) -> None:
        """Update the records after a change has taken effect.

        For a commit, drop the writes that it covers. For any other change, save the outcome in case the kernel resends the
        request.
        """
        if change.file is not None:
            change.file.committed(change.mark, append=change.request.commit_slices.append)
        elif change.unique:
            self._requests.keep(change.unique, self.prefix + change.kind, response, is_inherited=change.is_inherited)

    def _failed(self, change: RecordedChange) -> None:
        """Record that a change is lost, or that its outcome is unknown."""
        if change.response:
            self.note_loss()
        self._requests.keep(
            change.unique, self.prefix + change.kind, _UNKNOWN_OUTCOME, again=True, is_inherited=change.is_inherited
        )

    def _drop(self, change: RecordedChange) -> None:
        if change.slot is not None:
            self._slots.drop(change.slot)
