"""Saves the sets of inodes that a mount has read, so that the next worker can report these reads to the servers.

See keelfs/client/files/used_files.py.
"""

from __future__ import annotations

from keelfs.base.number_set import PAGE_NUMBERS, NumberSet
from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.slots import MISSING, Section, SlotRecord


class RecordedSet:
    """Saves a set of inodes as takeover records of one kind. Implements PageLog.

    Each record holds one *page* of the set: the bitmap of PAGE_NUMBERS consecutive inode numbers.
    """

    def __init__(self, slots: Section, kind: int) -> None:
        self._slots = slots
        self._kind = kind
        self._pages: dict[int, int] = {}  # the slots by page
        self._is_closed = False

    def load(self, record: SlotRecord) -> None:
        self._replace(kinds.PAGE_HEAD.unpack(record.head)[0], record.slot)

    def attach(self, inodes: NumberSet) -> None:
        """Add the recorded inodes to a set, and record its changes from now on."""
        for page, slot in self._pages.items():
            inodes.add_page(page, int.from_bytes(self._slots.data(slot)))
        inodes.log = self

    def save(self, page: int, bits: int) -> None:
        if not bits or self._is_closed:
            self._replace(page, None)
            return
        slots = self._slots
        slot = slots.put(self._kind, slots.next_order(), kinds.PAGE_HEAD.pack(page), bits.to_bytes(PAGE_NUMBERS // 8))
        if slot == MISSING:
            # The records are full. Skip this page, and drop the MISSING slot. Otherwise a successor would treat the records as
            # incomplete, and discard all of them, including written data.
            slots.drop(slot)
        else:
            self._replace(page, slot)

    def close(self) -> None:
        """Drop all records and stop adding new ones, because their section is about to be removed."""
        self._is_closed = True
        for page in list(self._pages):
            self._replace(page, None)

    def _replace(self, page: int, slot: int | None) -> None:
        if page in self._pages:
            self._slots.drop(self._pages.pop(page))
        if slot is not None:
            self._pages[page] = slot
