"""The layered store as a whole: random histories against a dict, the index, and what a killed process leaves behind."""

from __future__ import annotations

import random
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from keelfs.metaserver.store.errors import StoreMissing
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.metaserver.store.lmdb_store import LmdbStore
from keelfs.metaserver.store.overlay import Overlay
from keelfs.metaserver.store.pacing import RUN_KEYS, sorted_runs
from tests.kit.budget import Budget
from tests.kit.state_in_memory import MemoryStore

#: So few keys that layers often hold different values for the same one. They include short keys, and keys in the same group and
#: in different groups.
KEY_LIST = [
    *(prefix + bytes(7) + bytes([n]) for prefix in (b"D", b"I") for n in range(4)),
    *(b"D" + bytes(7) + bytes([n]) + name for n in (1, 2) for name in (b"", b"a", b"ab", b"b", b"\0", b"\xff", b"\xff\xff")),
    b"D",
    b"D" + bytes(7) + b"\x01" + b"n" * 502,
    b"I\xff",
    b"\xfe\xff",
    *(b"\xff" * length for length in (1, 8, 9, 12, 511)),
]
KEYS = st.sampled_from(KEY_LIST)
PREFIX_LIST = [b"D", b"E", b"I", b"\xff", b"D" + bytes(7), *KEY_LIST]
PREFIXES = st.sampled_from(PREFIX_LIST)


class LayeredMachine(RuleBasedStateMachine):
    """Compares the store with a dict, whichever layers hold the data. A reopened store must equal the dict as of its index."""

    def __init__(self) -> None:
        super().__init__()
        self._directory = tempfile.TemporaryDirectory()
        self._store = self._open_store()
        self._model: dict[bytes, bytes] = {}
        self._history: dict[int, dict[bytes, bytes]] = {0: {}}
        self._index = 0

    def _open_store(self) -> LayeredStore | MemoryStore:
        return LayeredStore.open(Path(self._directory.name))

    @property
    def _frozen(self) -> bool | None:
        """Whether the store has a frozen layer, or None for a `MemoryStore`, which has no layers."""
        return self._store.is_frozen if isinstance(self._store, LayeredStore) else None

    @initialize()
    def starts_empty(self) -> None:
        assert list(self._store.full_scan()) == []

    @rule(
        puts=st.dictionaries(KEYS, st.binary(max_size=12) | st.just(b"big" * 2000), max_size=6),
        deletes=st.sets(KEYS, max_size=4),
    )
    def apply(self, puts: dict[bytes, bytes], deletes: set[bytes]) -> None:
        for key, value in puts.items():
            self._store.put(key, value)
            self._model[key] = value
        for key in sorted(deletes):
            self._store.delete(key)
            self._model.pop(key, None)
        self._index += 1
        self._store.mark_applied(self._index)
        self._history[self._index] = dict(self._model)

    @rule(writes=st.lists(st.tuples(KEYS, st.none() | st.binary(max_size=12)), max_size=8))
    def fail(self, writes: list[tuple[bytes, bytes | None]]) -> None:
        """Roll back an entry. The state and its digest must be unchanged."""
        digest, size = self._store.digest, getattr(self._store, "hot_bytes", 0)
        for key, value in writes:
            if value is None:
                self._store.delete(key)
            else:
                self._store.put(key, value)
        self._store.take_back()
        assert self._store.digest == digest
        assert getattr(self._store, "hot_bytes", 0) >= size

    @precondition(lambda self: self._frozen is False)
    @rule()
    def freeze(self) -> None:
        self._store.freeze()

    @precondition(lambda self: self._frozen)
    @rule()
    def refreeze(self) -> None:
        self._store.refreeze()

    @precondition(lambda self: self._frozen)
    @rule(in_thread=st.booleans())
    def checkpoint(self, in_thread: bool) -> None:
        if in_thread:
            thread = threading.Thread(target=self._store.write_frozen)
            thread.start()
            thread.join()
        else:
            self._store.write_frozen()
        self._store.checkpointed().dissolve()

    @precondition(lambda self: self._frozen)
    @rule()
    def write_without_finishing(self) -> None:
        """Simulate a crash between the commit and `checkpointed`, or a retry."""
        self._store.write_frozen()

    @precondition(lambda self: self._frozen is not None)
    @rule()
    def reopen(self) -> None:
        self._store.close()
        self._store = self._open_store()
        self._index = self._store.index_applied
        assert self._store.index_durable == self._index
        self._model = dict(self._history[self._index])

    @rule(key=KEYS)
    def get(self, key: bytes) -> None:
        assert self._store.get(key) == self._model.get(key)

    @rule(prefix=PREFIXES, after=KEYS | st.just(b""))
    def scan(self, prefix: bytes, after: bytes) -> None:
        expected = [(k, v) for k, v in sorted(self._model.items()) if k.startswith(prefix) and k > after]
        assert list(self._store.scan(prefix, after)) == expected

    @rule(prefix=PREFIXES, after=KEYS | st.just(b""), key=KEYS)
    def read_a_view(self, prefix: bytes, after: bytes, key: bytes) -> None:
        expected = [(k, v) for k, v in sorted(self._model.items()) if k.startswith(prefix) and k > after]
        view = self._store.view()
        self._store.put(key, b"later")
        try:
            assert view.get(key) == self._model.get(key)
            assert list(view.scan(prefix, after)) == expected
        finally:
            self._store.take_back()
            view.close()

    @invariant()
    def full_scan_matches_the_model(self) -> None:
        assert list(self._store.full_scan()) == sorted(self._model.items())
        assert self._store.index_durable <= self._store.index_applied == self._index

    def teardown(self) -> None:
        """Check every combination of prefix and start key, then clean up."""
        pairs = sorted(self._model.items())
        for prefix in PREFIX_LIST:
            for after in (b"", b"A", b"Z", *KEY_LIST):
                expected = [pair for pair in pairs if pair[0].startswith(prefix) and pair[0] > after]
                assert list(self._store.scan(prefix, after)) == expected, (prefix, after)
        self._store.close()
        self._directory.cleanup()


class MemoryMachine(LayeredMachine):
    def _open_store(self) -> MemoryStore:
        return MemoryStore()


@pytest.mark.parametrize("machine", [LayeredMachine, MemoryMachine])
@pytest.mark.budget(full_s=10)
def test_random_store_operations_match_the_model(budget: Budget, machine: type[LayeredMachine]) -> None:
    budget.run_machine(machine, steps=40)


def mark(store: LayeredStore) -> None:
    store.mark_applied(store.index_applied + 1)


def checkpoint(store: LayeredStore) -> None:
    mark(store)
    store.checkpoint()


def test_writes_during_a_checkpoint_are_seen_and_kept_for_the_next(tmp_path: Path) -> None:
    store = LayeredStore.open(tmp_path)
    store.put(b"Ia", b"old")
    store.mark_applied(1)
    store.freeze()
    store.put(b"Ia", b"new")
    store.mark_applied(2)
    store.write_frozen()
    assert store.get(b"Ia") == b"new"
    store.checkpointed()
    assert (store.get(b"Ia"), store.index_durable, store.index_applied) == (b"new", 1, 2)
    store.close()
    reopened = LayeredStore.open(tmp_path)
    assert (reopened.get(b"Ia"), reopened.index_applied) == (b"old", 1)
    reopened.close()


def test_the_bound_put_method_of_a_store_stays_valid_across_a_checkpoint(tmp_path: Path) -> None:
    store = LayeredStore.open(tmp_path)
    put = store.put
    put(b"Ia", b"1")
    checkpoint(store)
    put(b"Ib", b"2")
    assert [k for k, _ in store.scan(b"I")] == [b"Ia", b"Ib"]
    assert store.dirty_keys == 1
    store.close()


def test_checkpoint_steps_out_of_order_are_refused(tmp_path: Path) -> None:
    store = LayeredStore.open(tmp_path)
    for step in (store.refreeze, store.write_frozen, store.checkpointed):
        with pytest.raises(RuntimeError, match="no frozen layer"):
            step()
    store.freeze()
    with pytest.raises(RuntimeError, match="frozen layer already"):
        store.freeze()
    store.close()


@pytest.mark.parametrize("frozen_first", [False, True])
def test_a_partly_applied_entry_never_reaches_the_disk(tmp_path: Path, frozen_first: bool) -> None:
    """The entry overwrites a value with one of the same size, so neither the key count nor the byte count reveals it."""
    store = LayeredStore.open(tmp_path)
    store.put(b"Ia", b"1")
    store.mark_applied(1)
    if frozen_first:
        store.freeze()
        store.write_frozen()
    store.put(b"Ia", b"2")
    with pytest.raises(RuntimeError, match="entry after 1 was applied in part"):
        store.refreeze() if frozen_first else store.freeze()
    store.close()
    store = LayeredStore.open(tmp_path)
    assert (store.get(b"Ia"), store.index_applied) == ((b"1", 1) if frozen_first else (None, 0))
    store.close()


def test_dirty_bytes_track_the_data_in_the_memory_layers(tmp_path: Path) -> None:
    store = LayeredStore.open(tmp_path)
    assert (store.dirty_keys, store.dirty_bytes, store.is_clean) == (0, 0, True)
    store.put(b"Ia", bytes(100_000))
    mark(store)
    assert 100_000 < store.dirty_bytes < 101_000
    for _ in range(10):
        store.put(b"Ia", bytes(50_000))
    assert 50_000 < store.dirty_bytes < 51_000
    mark(store)
    store.freeze()
    store.put(b"Ib", bytes(7_000))
    assert (store.dirty_keys, 57_000 < store.dirty_bytes < 58_000) == (2, True)
    store.delete(b"Ib")
    assert 50_000 < store.dirty_bytes < 51_000
    store.write_frozen()
    store.checkpointed()
    assert store.dirty_keys == 1
    checkpoint(store)
    assert (store.dirty_keys, store.dirty_bytes, store.is_clean) == (0, 0, True)
    store.close()


def test_applying_an_entry_without_writes_makes_the_store_dirty(tmp_path: Path) -> None:
    store = LayeredStore.open(tmp_path)
    store.mark_applied(9)
    assert not store.is_clean
    checkpoint(store)
    assert (store.is_clean, store.index_durable) == (True, 10)
    store.close()


def test_overlay_scans_stay_sorted_when_interleaved_with_writes() -> None:
    rng = random.Random(4)
    layer, model = Overlay(), {}
    for step in range(3000):
        key = b"D" + rng.randrange(3).to_bytes(8, "big") + rng.randbytes(2)
        layer.put(key, b"%d" % step)
        model[key] = b"%d" % step
        if rng.random() < 0.02:
            prefix = key[: rng.choice([1, 8, 9, 10])]
            expected = sorted((k, v) for k, v in model.items() if k.startswith(prefix))
            assert list(layer.scan(prefix) or ()) == expected


@pytest.mark.full
@pytest.mark.parametrize("count", [0, 1, RUN_KEYS, RUN_KEYS + 1, 5000, 70_000])
def test_sorting_yields_all_keys_in_order_in_batches_of_bounded_size(count: int) -> None:
    rng = random.Random(count)
    keys = {rng.randbytes(rng.choice([3, 4, 20])) for _ in range(count)}
    runs = list(sorted_runs(keys))
    assert [key for run in runs for key in run] == sorted(keys)
    assert all(0 < len(run) <= max(RUN_KEYS, len(keys) // 1024) for run in runs)


def test_a_read_only_open_sees_the_last_checkpoint(tmp_path: Path) -> None:
    with pytest.raises(StoreMissing):
        LmdbStore.open(tmp_path, readonly=True)
    store = LayeredStore.open(tmp_path)
    store.put(b"Ia", b"1")
    checkpoint(store)
    store.close()
    reader = LmdbStore.open(tmp_path, readonly=True)
    assert (reader.get(b"Ia"), reader.index) == (b"1", 1)
    reader.close()


CRASHER = """
import random, sys
from pathlib import Path
from keelfs.metaserver.store.layered import LayeredStore

rng = random.Random(int(sys.argv[2]))
store = LayeredStore.open(Path(sys.argv[1]))
print(store.index_applied, flush=True)
index = store.index_applied
while True:
    for _ in range(rng.randrange(1, 20)):
        index += 1
        for n in range(12):
            store.put(b"I%05d" % ((index * 7919 + n * 104729) % 3000), b"%d" % index * (1 + index % 50))
        store.delete(b"I%05d" % (index * 31 % 3000))
        store.mark_applied(index)
    store.checkpoint()
    print(store.index_durable, flush=True)
"""


class Expected:
    """Computes CRASHER's state at an index by applying the same writes to a dict. The index may only increase."""

    def __init__(self) -> None:
        self.index = 0
        self._state: dict[bytes, bytes] = {}

    def at(self, index: int) -> dict[bytes, bytes]:
        assert index >= self.index, "the store went back behind what it had made durable"
        for i in range(self.index + 1, index + 1):
            for n in range(12):
                self._state[b"I%05d" % ((i * 7919 + n * 104729) % 3000)] = b"%d" % i * (1 + i % 50)
            self._state.pop(b"I%05d" % (i * 31 % 3000), None)
        self.index = index
        return self._state


@pytest.mark.full
def test_a_killed_process_leaves_a_whole_checkpoint_and_its_index(tmp_path: Path) -> None:
    rng = random.Random(20)
    expected = Expected()
    round_ = 0
    while round_ < 10 or expected.index <= 100:  # a slow machine needs more rounds
        round_ += 1
        assert round_ <= 100, f"the checkpoints have only reached index {expected.index}"
        command = [sys.executable, "-c", CRASHER, str(tmp_path), str(round_)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            assert process.stdout.readline()
            kill_timer = threading.Timer(rng.uniform(0.005, 0.2), process.send_signal, (signal.SIGKILL,))
            kill_timer.start()
            reported = [int(line) for line in process.stdout if line.endswith("\n")]
            kill_timer.join()
        store = LayeredStore.open(tmp_path, create=False)
        index = store.index_applied
        assert index >= max(reported, default=0), f"round {round_}: a finished checkpoint is missing"
        assert dict(store.full_scan()) == expected.at(index), f"round {round_}: index {index}"
        store.close()
