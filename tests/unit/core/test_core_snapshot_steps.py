"""Old versions are saved for snapshots in many small steps, however many keys one operation changes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from keelfs.core import entry as e
from keelfs.core import keys, machine
from keelfs.core.cluster import formats
from keelfs.core.entry import ROOT, Entry, Item
from keelfs.core.model import CHUNK_BYTES
from keelfs.core.snapshots.history import SPANS_MAX
from keelfs.core.write_buffer import WriteBuffer
from keelfs.metaserver.replica import stepwise
from tests.kit.state_in_memory import MemoryStore

SIZE = 120  # the number of directory levels, and of chunks


class CountingStore(MemoryStore):
    """Counts scans and writes of saved versions. The operation itself causes few of either."""

    work = 0

    def scan(self, prefix: bytes, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        self.work += 1
        return super().scan(prefix, after)

    def put(self, key: bytes, value: bytes) -> None:
        self.work += key[:1] == keys.VERSION
        super().put(key, value)


class DeepTree:
    """A file with many chunks below many directories, of which the first `snapshots` have a snapshot."""

    def __init__(self, snapshots: int) -> None:
        self.store, self.volume = CountingStore(), 0
        created = self.do(e.CreateVolume("vol", "{}", 0, 0, 0o755), e.RaiseFormat(formats.NEWEST))
        assert created.inode is not None
        self.volume, chain = created.first, [created.inode.ino]
        for _ in range(SIZE):
            chain.append(self.ino_of(e.MkDir(chain[-1], b"d", 0o755, 0, ROOT)))
        self.top, self.bottom = chain[0], chain[-1]
        self.file = self.ino_of(e.Create(self.bottom, b"f", 0o644, 0, True, ROOT))
        self.do(*[e.Fallocate(self.file, 0, at * CHUNK_BYTES, 1) for at in range(SIZE)])
        self.do(*[e.CreateSnapshot(ino, b"s", ROOT) for ino in chain[:snapshots]])

    def entry(self, *operations: e.Op) -> Entry:
        return Entry(self.store.index_applied + 1, 0, tuple([Item(0, 0, 0, op) for op in operations]), self.volume)

    def do(self, *operations: e.Op) -> e.Result:
        results = machine.apply(self.store, entry := self.entry(*operations))
        self.store.mark_applied(entry.index)
        assert not any(result.errno for result in results), results
        return results[0]

    def ino_of(self, op: e.Op) -> e.Ino:
        inode = self.do(op).inode
        assert inode is not None
        return inode.ino

    def changes(self) -> list[e.Op]:
        return [
            e.MkDir(self.bottom, b"new", 0o755, 0, ROOT),
            e.Rename(self.bottom, b"f", self.top, b"f", 0, ROOT),
            e.Fallocate(self.file, 3, 0, SIZE * CHUNK_BYTES),  # punches a hole
        ]


@pytest.mark.full
@pytest.mark.parametrize("snapshots", [1, SIZE])
def test_each_step_of_an_entry_saves_only_a_few_keys_for_snapshots(snapshots: int) -> None:
    deep = DeepTree(snapshots)
    for op in deep.changes():
        deep.store.work, counts = 0, []
        for step in machine.steps(deep.store, deep.entry(op)):
            assert step is None or not step.errno
            counts.append(deep.store.work)
            deep.store.work = 0
        assert sum(counts) > SIZE, op
        assert max(*counts, deep.store.work) <= (8 if snapshots == 1 else 3 * SPANS_MAX), op
        deep.store.take_back()


@pytest.mark.full
def test_many_snapshots_do_not_multiply_the_writes_of_a_deep_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """The number of writes matters, because they all reach the store in one step."""
    monkeypatch.setattr("keelfs.core.snapshots.preserving._NOTES_MAX", SIZE)
    counts = []
    for deep in (DeepTree(1), DeepTree(SPANS_MAX)):
        machine.apply(deep.store, deep.entry(deep.changes()[0]))
        counts.append(len(deep.store.writes))
    assert counts[1] < 2 * counts[0]


def test_an_entry_exposes_no_writes_while_paused_to_save_old_values_for_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stepwise, "STEP_S", -1)
    whole, paused = DeepTree(1), DeepTree(1)
    whole.do(whole.changes()[0])
    work, steps = stepwise.Application(paused.store, machine.steps, paused.entry(paused.changes()[0]), may_pause=True), 1
    while not work.advance():
        assert not paused.store.writes
        steps += 1
    paused.store.mark_applied(work.entry.index)
    assert steps > SIZE
    assert paused.store.digest == whole.store.digest


def test_a_prefix_scan_of_the_write_buffer_does_not_visit_every_key() -> None:
    visited = []

    class Key(bytes):
        def startswith(self, prefix: bytes) -> bool:  # type: ignore[override]
            visited.append(self)
            return super().startswith(prefix)

    buffer = WriteBuffer(MemoryStore())
    for number in reversed(range(SIZE)):
        buffer.put(Key(key := keys.inode(number)), b"x")
        assert list(buffer.scan(key)) == [(key, b"x")]
    assert len(visited) <= 2 * SIZE
