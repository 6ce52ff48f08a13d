"""Saves which inodes the kernel holds, so that the next worker can tell them from new ones with their numbers.

See keelfs/client/session/held_inodes.py. A record for each inode would take eight times the memory, so they share tables.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import islice
from typing import Final

from keelfs.client.session.held_inodes import HELD_MAX, HeldInodes, numbers_in
from keelfs.core.snapshots.numbering import INO_BITS
from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.slots import MISSING, Section, SlotRecord, Slots

_FREE, _HELD, _LOST = range(3)
_ENTRY: Final = kinds.HELD_ENTRY
_TABLE_ENTRIES: Final = 2000  # this almost fills a slot
_FIRST_ENTRIES: Final = 32


class HeldMarks:
    """What a successor must know about the tables of all volumes: whether they are complete, and whether inodes may be lost.

    The tables count as complete only while an ALL_HELD record exists. Only a mount's first worker adds it. Dropping it needs no
    space, and it also goes whenever the tables are discarded.
    """

    def __init__(self, slots: Slots) -> None:
        self._inherited_gaps = True  # whether this worker has inherited incomplete tables
        self._slots = slots
        self._slot: int | None = None
        self._with_lost: set[int] = set()  # the sections

    def load(self, record: SlotRecord) -> None:
        self._slot, self._inherited_gaps = record.slot, False

    def begin(self, section: Section) -> None:
        """Call this for a new mount, whose kernel holds nothing yet."""
        self._slot, self._inherited_gaps = section.put(kinds.ALL_HELD, section.next_order(), b""), False
        if self._slot == MISSING:
            self.set_incomplete()

    def set_incomplete(self) -> None:
        if self._slot is not None:
            self._slots.drop(self._slot)
            self._slot = None

    @property
    def is_complete(self) -> bool:
        return self._slot is not None

    @property
    def has_lost(self) -> bool:
        return self._slots.has_lost

    def set_has_lost(self, section: int, has_lost: bool) -> None:
        if has_lost:
            self._with_lost.add(section)
            self._slots.has_lost = True
        elif section in self._with_lost:
            self._with_lost.remove(section)
            if not self._inherited_gaps:  # otherwise nobody knows when the kernel has forgotten the last lost inode
                self._slots.has_lost = bool(self._with_lost)


class RecordedInodes:
    """Implements HeldLog."""

    def __init__(self, slots: Section, marks: HeldMarks) -> None:
        self._slots = slots
        self._marks = marks
        self._memory = slots.memory
        self._tables: list[int] = []  # their slots
        self._offsets: dict[int, int] = {}  # of the entries, by inode
        self._snapshot_slots: set[int] = set()  # as in HeldInodes
        self._free: list[int] = []
        self._unchecked_slot: int | None = None
        self._is_closed = False
        self._skips = 0  # how many inodes go unrecorded before a full disk is tried again, which logs a warning

    @property
    def is_empty(self) -> bool:
        return not self._offsets

    def holds(self, ino: int) -> bool:
        """Whether an inode with this number is recorded, in the live state or in a snapshot."""
        return any(number in self._offsets for number in numbers_in(self._snapshot_slots, ino))

    def load(self, record: SlotRecord) -> None:
        if record.kind == kinds.UNCHECKED:
            self._unchecked_slot = record.slot
            self.set_has_lost(True)
        else:
            self._add_table(record.slot)

    def _add_table(self, slot: int) -> None:
        self._tables.append(slot)
        table = self._slots.table(slot)
        entries = _ENTRY.iter_unpack(self._memory[table.start : table.stop])
        for offset, (state, ino, _) in zip(table[:: _ENTRY.size], entries, strict=True):
            if state == _FREE:
                self._free.append(offset)
            else:
                self._offsets[ino] = offset
                self._snapshot_slots.add(ino >> INO_BITS)
                if state == _LOST:
                    self.set_has_lost(True)

    def attach(self, held: HeldInodes, written: Collection[int] = ()) -> None:
        """Add the recorded inodes to `held`, and record its changes from now on.

        `written` has the inodes that the recorded session is writing.
        """
        for ino, offset in self._offsets.items():
            state, _, birth = _ENTRY.unpack_from(self._memory, offset)
            held.births.put(ino, birth)
            if state == _LOST:
                held.lost[ino] = birth
        held.snapshot_slots.update(self._snapshot_slots)
        held.is_unchecked, held.log = self._unchecked_slot is not None, self
        held.is_partial = not self._marks.is_complete
        if held.is_partial and self._marks.has_lost:
            # A rollback ends the session. So once the check is over, the session writes only inodes that have passed it.
            held.lose_all(() if held.is_unchecked else written)
        held.update_has_lost()

    def save(self, ino: int, birth: bytes, *, is_lost: bool = False) -> None:
        if (offset := self._offsets.get(ino)) is None:
            if not (self._free or self._grow()):
                if not self._is_closed:
                    self._marks.set_incomplete()
                return
            offset = self._offsets[ino] = self._free.pop()
            self._snapshot_slots.add(ino >> INO_BITS)
        # The state is stored last, so that a crash cannot leave half an entry. `pack_into` would clear it first.
        self._memory[offset + 1 : offset + _ENTRY.size] = _ENTRY.pack(_FREE, ino, birth)[1:]
        self._memory[offset] = _LOST if is_lost else _HELD

    def _grow(self) -> bool:
        """Provide free entries. Returns False if there is no room."""
        if len(self._offsets) >= HELD_MAX:
            self._marks.set_incomplete()
            for ino in [*islice(self._offsets, _TABLE_ENTRIES)]:
                self.drop(ino)
        elif self._skips:
            self._skips -= 1
        elif not self._is_closed:
            # The tables of attached volumes start small, because the kernel may hold a few inodes of thousands of them.
            entries = min(_TABLE_ENTRIES, _FIRST_ENTRIES + len(self._offsets)) if self._slots.number else _TABLE_ENTRIES
            slot = self._slots.put_table(kinds.HELD, self._slots.next_order(), entries * _ENTRY.size)
            if slot == MISSING:
                self._slots.drop(slot)  # or a successor would discard all records, including written data
                self._skips = _TABLE_ENTRIES
            else:
                self._add_table(slot)
        return bool(self._free)

    def drop(self, ino: int) -> None:
        if (offset := self._offsets.pop(ino, None)) is not None:
            self._memory[offset] = _FREE
            self._free.append(offset)

    def set_unchecked(self, is_unchecked: bool) -> None:
        if is_unchecked and self._unchecked_slot is None and not self._is_closed:
            self._unchecked_slot = self._slots.put(kinds.UNCHECKED, self._slots.next_order(), b"")
        elif not is_unchecked and self._unchecked_slot is not None:
            self._slots.drop(self._unchecked_slot)
            self._unchecked_slot = None

    def set_has_lost(self, has_lost: bool) -> None:
        if not self._is_closed:  # another volume may have the section's number by now
            self._marks.set_has_lost(self._slots.number, has_lost)

    def close(self) -> None:
        """Drop all records and stop adding new ones, because their section is about to be removed."""
        self.set_unchecked(False)
        self.set_has_lost(False)
        for slot in self._tables:
            self._slots.drop(slot)
        self._tables, self._offsets, self._free, self._is_closed = [], {}, [], True
