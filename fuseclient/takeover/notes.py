"""Notes: small named values that a worker leaves for the next worker.

They are optional records, so a release of KeelFS that does not know them drops them.
"""

from __future__ import annotations

from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.slots import Section, SlotRecord


class WorkerNotes:
    def __init__(self, slots: Section) -> None:
        self._slots = slots
        self._slot_of: dict[bytes, int] = {}
        self.inherited: dict[bytes, bytes] = {}  # as earlier workers left them

    def load(self, record: SlotRecord) -> None:
        self.inherited[record.head] = self._slots.data(record.slot)
        self._replace(record.head, record.slot)

    def take(self, prefix: bytes) -> dict[bytes, bytes]:
        """Remove and return the inherited notes with this prefix, keyed by the rest of their names. Their records stay."""
        return {name[len(prefix) :]: self.inherited.pop(name) for name in list(self.inherited) if name.startswith(prefix)}

    def set(self, name: bytes, value: bytes | None) -> None:
        """Set a note, or with None remove it. If the worker dies meanwhile, its successor finds the old or new value."""
        self._replace(name, None if value is None else self._slots.put(kinds.NOTE, self._slots.next_order(), name, value))

    def _replace(self, name: bytes, slot: int | None) -> None:
        old = self._slot_of.pop(name, None)
        if slot is not None:
            self._slot_of[name] = slot
        if old is not None:
            self._slots.drop(old)
