"""The kernel's unanswered requests, and what each has done so far.

After a takeover the kernel sends such a request again, with the same number, and the new worker runs it from the start. If an
earlier worker has already made one of the request's changes, the recorded outcome is used instead of repeating the change
(invariant T3).

If the kernel cannot resend, each request that has to wait is recorded whole, and the new worker takes it from the records.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.slots import MISSING, Section, SlotRecord
from keelfs.protos import meta_pb2 as pb

#: The number of the kernel's request that is being handled. Tasks that the handler starts inherit the value.
CURRENT: Final = ContextVar("request", default=0)
WRITTEN: Final = "write"  # the name of a write's outcome
#: A request's *blame*, its score for having crashed workers (driver.py), is reset if its attempts are further apart than this.
SERIES_S: Final = 30.0
COPIED_BYTES_MAX: Final = 160 << 20  # beside writes.BYTES_MAX, this fits into slots.SLABS_MAX
_TRIES: Final = ""  # the name under which `open` lists a request's TRIES record


class RecordedRequests:
    """The recorded outcomes and attempts of the kernel's unanswered requests, by request number."""

    def __init__(self, slots: Section) -> None:
        self._slots = slots
        #: By request: the slots of its records, by the name of the operation.
        self.open: dict[int, dict[str, int]] = {}
        #: By request: the outcomes that earlier workers have recorded, until `take_outcome` returns them.
        self.earlier: dict[int, dict[str, pb.Response]] = {}
        self.tries: dict[int, tuple[int, float]] = {}  # by request: its blame and its last attempt, from earlier workers
        self._expected: set[int] = set()  # requests of earlier workers that the kernel may send again
        #: By request, oldest first: its copy, if the kernel cannot resend it. The head is only the wrapped key.
        self.copies: dict[int, SlotRecord] = {}
        self._copied_bytes = 0

    def load_copy(self, record: SlotRecord) -> None:
        (unique,) = kinds.OUTCOME_HEAD.unpack_from(record.head)
        self.copies[unique] = record._replace(head=record.head[kinds.OUTCOME_HEAD.size :])
        self._copied_bytes += self._slots.size(record.slot)
        self.expect(unique)

    def keep_copy(
        self, unique: int, request: memoryview, encrypt: Callable[[int, memoryview], tuple[bytes, bytes | memoryview]]
    ) -> None:
        """Record a request as the kernel has sent it.

        Copies must not take the room of changes that programs believe to be done. Without room, only the request's number is
        recorded, and a successor fails it.
        """
        order, head = self._slots.next_order(), kinds.OUTCOME_HEAD.pack(unique)
        slot, wrapped_key = MISSING, b""
        if self._copied_bytes + len(request) <= COPIED_BYTES_MAX:
            wrapped_key, stored = encrypt(order, request)
            slot = self._slots.put(kinds.REQUEST, order, head + wrapped_key, stored)
            if slot == MISSING:
                self._slots.drop(slot)
        if slot == MISSING:
            slot, wrapped_key = self._slots.put(kinds.REQUEST, order, head), b""
        self._copied_bytes += self._slots.size(slot)
        self.copies[unique] = SlotRecord(slot, kinds.REQUEST, order, wrapped_key)
        self.open.setdefault(unique, {})

    def load(self, record: SlotRecord) -> None:
        if record.kind == kinds.TRIES:
            unique, blame, at_s = kinds.TRIES_HEAD.unpack(record.head)
            self.tries[unique] = (blame, at_s)
            name = _TRIES
            self.expect(unique)
        else:
            (unique,) = kinds.OUTCOME_HEAD.unpack_from(record.head)
            name = record.head[kinds.OUTCOME_HEAD.size :].decode()
            self.expect(unique)
            self.earlier[unique][name] = pb.Response.FromString(self._slots.data(record.slot))
        self._replace(unique, name, record.slot)

    def expect(self, unique: int) -> None:
        """Note that the kernel may resend this request, because an earlier worker may not have answered it."""
        self._expected.add(unique)
        self.open.setdefault(unique, {})
        self.earlier.setdefault(unique, {})

    def begin(self, unique: int) -> None:
        """Make this the current request, so that its changes and writes are recorded under its number."""
        CURRENT.set(unique)
        self.open.setdefault(unique, {})

    def note_resent(self, unique: int, now_s: float) -> int:
        """Note that the kernel has resent a request. Returns its blame, or 0 if it had no attempt within SERIES_S."""
        self._expected.discard(unique)
        blame, at_s = self.tries.pop(unique, (0, now_s))
        return blame if now_s - at_s < SERIES_S else 0

    def note_try(self, unique: int, blame: int, now_s: float) -> None:
        """Record that this worker is handling the request. If the worker dies now, its successor will find this `blame`."""
        head = kinds.TRIES_HEAD.pack(unique, blame, now_s)
        self.open.setdefault(unique, {})
        self._replace(unique, _TRIES, self._slots.put(kinds.TRIES, self._slots.next_order(), head))

    def keep(self, unique: int, name: str, response: bytes, *, again: bool = False, is_inherited: bool = False) -> None:
        """Record the outcome of an unanswered request's change, under the name of the operation.

        Only the first outcome with each name is kept, unless `again` is set. `is_inherited` means that an earlier worker has
        made the change, so `take_outcome` must return this outcome.
        """
        slots = self.open.get(unique)
        if slots is None or (name in slots and not again):
            return
        head = kinds.OUTCOME_HEAD.pack(unique) + name.encode()
        self._replace(unique, name, self._slots.put(kinds.OUTCOME, self._slots.next_order(), head, response))
        if is_inherited:
            self.earlier[unique][name] = pb.Response.FromString(response)

    def forget(self, unique: int, name: str) -> None:
        """Drop the outcome of a change that has not taken effect after all, so that the request makes the change again."""
        self.take_outcome(unique, name)
        if name in self.open.get(unique, ()):
            self._slots.drop(self.open[unique].pop(name))

    def take_outcome(self, unique: int, name: str) -> pb.Response | None:
        """Return the outcome of a change that the request made under an earlier worker, or None. Each is returned only once."""
        earlier = self.earlier.get(unique)
        return earlier.pop(name, None) if earlier else None

    def answered(self, unique: int) -> None:
        """Drop a request's records. Call this only after the reply, because until then the kernel could resend it."""
        if unique in self.copies:
            self._copied_bytes -= self._slots.size(self.copies[unique].slot)
            self._slots.drop(self.copies.pop(unique).slot)
        slots = self.open.pop(unique, None)
        if slots:
            for slot in slots.values():
                self._slots.drop(slot)
        if self.earlier:
            self.earlier.pop(unique, None)

    def all_resent(self) -> None:
        """Drop the records of requests that the kernel has not resent, because an earlier worker has answered them.

        Call this only once the kernel's queue is empty.
        """
        for unique in self._expected:
            self.answered(unique)
        self._expected.clear()
        self.tries.clear()

    def _replace(self, unique: int, name: str, slot: int) -> None:
        slots = self.open[unique]
        if name in slots:
            self._slots.drop(slots[name])
        slots[name] = slot
