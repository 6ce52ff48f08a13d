"""The kernel's unanswered requests, and what each has done so far.

After a takeover the kernel sends such a request again, with the same number, and the worker runs it from the start. When it
reaches a change that it has made before, it gets the recorded outcome instead (invariant T3).
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.slots import Section, SlotRecord
from keelfs.protos import meta_pb2 as pb

#: The request on whose behalf the code runs. Its tasks inherit the value.
CURRENT: Final = ContextVar("request", default=0)
WRITTEN: Final = "write"  # the name of a write's outcome
#: Tries that are further apart do not count as a series.
SERIES_S: Final = 30.0
_TRIES: Final = ""


class RecordedRequests:
    def __init__(self, slots: Section) -> None:
        self._slots = slots
        #: By request: the slots of its records, by the name of the operation.
        self.open: dict[int, dict[str, int]] = {}
        #: By request: outcomes from earlier workers that it has not used yet.
        self.earlier: dict[int, dict[str, pb.Response]] = {}
        self.tries: dict[int, tuple[int, float]] = {}  # from earlier workers
        self._expected: set[int] = set()  # requests of earlier workers that the kernel may send again

    def load(self, record: SlotRecord) -> None:
        if record.kind == kinds.TRIES:
            unique, tries, at_s = kinds.TRIES_HEAD.unpack(record.head)
            self.tries[unique], name = (tries, at_s), _TRIES
            self.expect(unique)
        else:
            (unique,) = kinds.OUTCOME_HEAD.unpack_from(record.head)
            name = record.head[kinds.OUTCOME_HEAD.size :].decode()
            self.expect(unique)
            self.earlier[unique][name] = pb.Response.FromString(self._slots.data(record.slot))
        self._replace(unique, name, record.slot)

    def expect(self, unique: int) -> None:
        """Expect a request again that an earlier worker may have left unanswered."""
        self._expected.add(unique)
        self.open.setdefault(unique, {})
        self.earlier.setdefault(unique, {})

    def begin(self, unique: int) -> None:
        CURRENT.set(unique)
        self.open.setdefault(unique, {})

    def came_again(self, unique: int, now_s: float) -> int:
        """Note that the kernel has resent a request. Returns its blame for the deaths of workers, if they form a series."""
        self._expected.discard(unique)
        blame, at_s = self.tries.pop(unique, (0, now_s))
        return blame if now_s - at_s < SERIES_S else 0

    def note_try(self, unique: int, blame: int, now_s: float) -> None:
        """Record that this worker has the request, and its blame if the worker dies now."""
        head = kinds.TRIES_HEAD.pack(unique, blame, now_s)
        self.open.setdefault(unique, {})
        self._replace(unique, _TRIES, self._slots.put(kinds.TRIES, self._slots.next_order(), head))

    def keep(self, unique: int, name: str, response: bytes, *, again: bool = False, is_inherited: bool = False) -> None:
        """Record the outcome of an unanswered request's first change of this kind. `again`: in place of the recorded one.
        `is_inherited`: an earlier worker has made the change."""
        kept = self.open.get(unique)
        if kept is None or (name in kept and not again):
            return
        head = kinds.OUTCOME_HEAD.pack(unique) + name.encode()
        self._replace(unique, name, self._slots.put(kinds.OUTCOME, self._slots.next_order(), head, response))
        if is_inherited:
            self.earlier[unique][name] = pb.Response.FromString(response)

    def repeated(self, unique: int, name: str) -> pb.Response | None:
        """The outcome of a change that the request has made under an earlier worker. It is returned once."""
        earlier = self.earlier.get(unique)
        return earlier.pop(name, None) if earlier else None

    def answered(self, unique: int) -> None:
        """Call this after the reply."""
        kept = self.open.pop(unique, None)
        if kept:
            for slot in kept.values():
                self._slots.drop(slot)
        if self.earlier:
            self.earlier.pop(unique, None)

    def all_resent(self) -> None:
        """Treat the requests that did not come again as answered by earlier workers, now that the kernel's queue is empty."""
        for unique in self._expected:
            self.answered(unique)
        self._expected.clear()
        self.tries.clear()

    def _replace(self, unique: int, name: str, slot: int) -> None:
        kept = self.open[unique]
        if name in kept:
            self._slots.drop(kept[name])
        kept[name] = slot
