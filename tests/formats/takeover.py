"""The example of a mount's takeover records, which the next release reads after `keelfs client upgrade`."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from keelfs.base.number_set import PAGE_NUMBERS, NumberSet
from keelfs.client.attr import Attr
from keelfs.client.session.held_inodes import HeldInodes
from keelfs.fuseclient.kernel.truncations import _mark
from keelfs.fuseclient.passthrough.records import _COPY_VALUE, _HANDLE_VALUE, _NUMBER
from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.held import HeldMarks
from keelfs.fuseclient.takeover.inode_sets import RecordedSet
from keelfs.fuseclient.takeover.notes import WorkerNotes
from keelfs.fuseclient.takeover.records import VolumeRecords
from keelfs.fuseclient.takeover.requests import RecordedRequests
from keelfs.fuseclient.takeover.slots import Section, SlotRecord, Slots
from keelfs.fuseclient.takeover.tree_notes import TreeNotes
from keelfs.fuseclient.takeover.writes import WriteSpace
from keelfs.objects.cipher import Cipher
from keelfs.protos.attr_layout import ATTR
from tests.formats.objects import DATA_KEY

_FILE = Path("takeover")
#: A mount leaves these records only if it is interrupted at the right moment, so the example uses filler bytes.
_HEADS = {
    kinds.SESSION: kinds.SESSION_HEAD,
    kinds.CHANGE: kinds.CHANGE_HEAD,
    kinds.WRITE: kinds.WRITE_HEAD,
    kinds.OUTCOME: kinds.OUTCOME_HEAD,
    kinds.TRIES: kinds.TRIES_HEAD,
    kinds.HANDLE: kinds.HANDLE_HEAD,
    kinds.LOCK: kinds.LOCK_HEAD,
    kinds.WAIT: kinds.WAIT_HEAD,
    kinds.CONDITION: kinds.CONDITION_HEAD,
    kinds.CONFIRMED: kinds.CONFIRMED_HEAD,
    kinds.WRITER: kinds.WRITER_HEAD,
}
_NOTES = {
    "attributes": ATTR,
    "passthrough copy": _COPY_VALUE,
    "passthrough handle": _HANDLE_VALUE,
    "passthrough number": _NUMBER,
}


def _volume(slots: Slots, stored: list[SlotRecord]) -> VolumeRecords:
    """Load the second section, whose records have no filler."""
    records = [record for record in stored if record.section == 2]
    section = Section(slots, 2, records)
    return VolumeRecords(section, RecordedRequests(section), WriteSpace({}), HeldMarks(slots), "", records)


def write() -> None:
    with closing(Slots(_FILE)) as slots:
        section = Section(slots, 1)
        for kind, head in _HEADS.items():
            data = bytes(range(kinds.UID.size)) if kind == kinds.HANDLE else b""
            section.put(kind, section.next_order(), bytes(range(head.size)), data)
        order = section.next_order()
        section.put(kinds.ENCRYPTED_WRITE, order, b"", Cipher(DATA_KEY, b"").encrypt(order, b"written"))
        RecordedSet(section, kinds.UNREPORTED).save(2, 1 << 5)
        volume = _volume(slots, [])
        volume.set_keyless(True)
        volume.set_closed(True)
        volume.slots.set_served(1234.5)
        volume.held.save(11, b"born 1st")
        volume.held.save(12, b"born 2nd", is_lost=True)
        volume.held.set_unchecked(True)
        volume.held.set_has_lost(True)
        HeldMarks(slots).begin(section)
        notes = WorkerNotes(section)
        for name, value in _NOTES.items():
            notes.set(name.encode(), bytes(range(value.size)))
        notes.set(kinds.FAILED_WRITE_NOTE + _mark(7, 8), b"1")
        tree = TreeNotes(notes)
        tree.set_junction(9, SimpleNamespace(above=SimpleNamespace(name="main"), bound=None, attr=Attr(bytes(ATTR.size))))
        tree.set_move(7, "other")
        tree.set_homes("other", 3, 6)


def read() -> dict[str, Any]:
    with closing(Slots(_FILE)) as slots:
        stored, section = slots.load(), Section(slots, 1)
        by_kind = {record.kind: record for record in stored}
        encrypted = by_kind[kinds.ENCRYPTED_WRITE]
        assert Cipher(DATA_KEY, b"").decrypt(encrypted.order, slots.data(encrypted.slot)) == b"written"
        writers = [uid for (uid,) in kinds.UID.iter_unpack(slots.data(by_kind[kinds.HANDLE].slot))]
        unreported = RecordedSet(section, kinds.UNREPORTED)
        unreported.load(by_kind[kinds.UNREPORTED])
        unreported.attach(inodes := NumberSet())
        assert 2 * PAGE_NUMBERS + 5 in inodes
        marks = kinds.ALL_HELD in by_kind, slots.has_lost
        volume = _volume(slots, stored)
        volume.held.attach(held := HeldInodes())
        served_s = volume.slots.served_s()
        notes = WorkerNotes(section)
        for record in stored:
            if record.kind == kinds.NOTE:
                notes.load(record)
    assert kinds.FAILED_WRITE_NOTE + _mark(7, 8) in notes.inherited
    assert kinds.JUNCTION_NOTE + (9).to_bytes(8) in notes.inherited  # a successor removes the note by this name
    tree = TreeNotes(notes)
    assert (tree.moves, tree.homes) == ({7: "other"}, {("other", 3): 6})
    heads = {f"kind {kind}": repr(head.unpack(by_kind[kind].head)) for kind, head in _HEADS.items() if kind in by_kind}
    if writers:  # since 0.6.0
        heads["writers of a handle"] = repr(writers)
        heads["is keyless"] = repr(volume.keyless_slot is not None)
        heads["is closed"] = repr(volume.closed_slot is not None)
        heads["last served"] = repr(served_s)
        heads["marks of the held inodes"] = repr(marks)
        heads["held inodes"] = repr((sorted(held.births.keys()), held.lost, held.is_unchecked))
    return heads | {name: repr(value.unpack_from(notes.inherited[name.encode()])) for name, value in _NOTES.items()}
