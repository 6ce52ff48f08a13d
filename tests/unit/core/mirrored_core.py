"""A state machine whose entries are recorded, and a mirror that applies them."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st

from keelfs.core import entry as e
from keelfs.core import keys, machine
from keelfs.core.cluster import mirror
from keelfs.core.entry import ROOT, Entry, Item, MirrorRecord
from keelfs.core.model import Ino
from tests.kit.state_in_memory import MemoryStore

NAMES = (b"a", b"b", b"c")


class Source:
    """A source cluster that records every entry, and the whole state after it."""

    def __init__(self) -> None:
        self.store = MemoryStore()
        self.records: list[MirrorRecord] = []
        self.states: dict[int, dict[bytes, bytes]] = {}
        self.index = 0
        self.seq = 0
        self.session = 0
        self.do(e.CreateVolume("vol", '{"store":"file:///x"}', 0, 0, 0o755), session=0)
        self.session = self.do(e.OpenSession(1, Ino(2), b"s", "c"), session=0).first

    def do(self, op: Any, session: int | None = None, skipped: int = 0) -> e.Result:
        self.index += 1 + skipped
        self.seq += 1
        session_id = self.session if session is None else session
        entry = Entry(self.index, self.index * 10, (Item(session_id, self.seq if session_id else 0, max(self.seq - 3, 0), op),))
        [result] = machine.apply(self.store, entry)
        self.store.mark_applied(self.index)
        previous = self.records[-1].entry.index if self.records else 0
        self.records.append(MirrorRecord(previous, self.store.digest, b"", entry))
        self.states[self.index] = dict(self.store.full_scan())
        return result


class Copy:
    """A mirror that starts from the source's state at the record `at`. Its log indexes are independent of the source's."""

    def __init__(self, source: Source, at: MirrorRecord) -> None:
        self.store = MemoryStore()
        for key, value in source.states[at.entry.index].items():
            self.store.put(key, value)
        begin = mirror.Mirror(at.entry.index, at.digest, at.entry.now_ns, "id", "host:1")
        self.store.put(keys.MIRROR, mirror.encode(begin))
        self.store.mark_applied(1000)

    def take(self, *records: Any, now_ns: int = 0) -> list[e.Result]:
        index = self.store.index_applied + 1
        results = machine.apply(self.store, Entry(index, now_ns, tuple(Item(0, 0, 0, record) for record in records)))
        self.store.mark_applied(index)
        return results

    @property
    def at(self) -> mirror.Mirror:
        position = mirror.find(self.store)
        assert position is not None
        return position

    def state(self) -> dict[bytes, bytes]:
        return {key: value for key, value in self.store.full_scan() if key != keys.MIRROR}


def change(source: Source, kind: int, first_choice: int, second_choice: int, skipped: int) -> None:
    """Apply the operation in the root directory that the numbers select. It often fails, which also produces an entry."""
    name, name2 = NAMES[first_choice % 3], NAMES[second_choice % 3]
    root: Any = 2
    ops = (
        e.Create(root, name, 0o644, 0, False, ROOT),
        e.MkDir(root, name, 0o755, 0, ROOT),
        e.Rename(root, name, root, name2, (0, 1, 2)[second_choice % 3], ROOT),
        e.Unlink(root, name, ROOT),
        e.RmDir(root, name, ROOT),
        e.Reap((root + 1 + first_choice,), 8),
        e.AllocateIds(e.SLICE_IDS, 1 + first_choice),
    )
    source.do(ops[kind % len(ops)], session=0 if kind % len(ops) == 5 else None, skipped=skipped)


NUMBERS = st.integers(0, 20)
