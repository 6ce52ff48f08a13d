"""The chain digest: equal for equal histories in every store, different after any difference, and as durable as the index."""

from __future__ import annotations

import struct
from pathlib import Path

import lmdb
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from keelfs.core.chain import DELETED, NO_DIGEST, fold
from keelfs.metaserver.store.errors import StoreCorrupt
from keelfs.metaserver.store.layered import LayeredStore
from tests.kit.state_in_memory import MemoryStore

Write = tuple[bytes, bytes | None]
Entry = tuple[int, list[Write]]

KEYS = st.sampled_from([b"Ia", b"Ib", b"Iab", b"E" * 9, b"E" * 20])
WRITES = st.lists(st.tuples(KEYS, st.none() | st.binary(max_size=3)), max_size=4)
HISTORIES = st.lists(WRITES, max_size=5).map(lambda entries: [(n + 1, writes) for n, writes in enumerate(entries)])


def play(store: LayeredStore | MemoryStore, history: list[Entry]) -> bytes:
    for index, writes in history:
        for key, value in writes:
            if value is None:
                store.delete(key)
            else:
                store.put(key, value)
        store.mark_applied(index)
    return store.digest


def digest_of(history: list[Entry]) -> bytes:
    return play(MemoryStore(), history)


BASE: list[Entry] = [(1, [(b"Ia", b"1"), (b"Ib", b"2")]), (2, []), (3, [(b"Ia", None), (b"Ic", b"")])]


def test_the_chain_digest_matches_its_documented_value() -> None:
    """The digest is part of the format: changing it would stop every running cluster."""
    assert digest_of([]) == NO_DIGEST == bytes(16)
    assert digest_of(BASE).hex() == "b09317608dfb54dabcd8bb649ffef9db"


@pytest.mark.parametrize(
    "other",
    [
        [(1, [(b"Ib", b"2"), (b"Ia", b"1")]), *BASE[1:]],  # order
        [(1, [(b"Ia", b"1")]), *BASE[1:]],  # a missing write
        [(1, [(b"Ia", b"1"), (b"Ib", b"2"), (b"Ib", b"2")]), *BASE[1:]],  # an extra write that changes nothing
        [(1, [(b"Ia", b"1"), (b"Ib", b"3")]), *BASE[1:]],  # another value
        [(1, [(b"Ia", b"1"), (b"Id", b"2")]), *BASE[1:]],  # another key
        [(1, [(b"Ia1", b""), (b"Ib", b"2")]), *BASE[1:]],  # the same bytes, split differently between key and value
        [(1, [(b"Ia", b"1Ib2")]), *BASE[1:]],
        [(1, [(b"Ia", b"1")]), (2, [(b"Ib", b"2")]), BASE[2]],  # the same writes in another entry
        [*BASE[:2], (4, BASE[2][1])],  # another index
        [BASE[0], BASE[2]],  # a missing empty entry
        [*BASE[:2], (3, [(b"Ia", b""), (b"Ic", b"")])],  # an empty value instead of none
        [*BASE[:2], (3, [(b"Ia", None), (b"Ic", None)])],
        [*BASE, (4, [])],
    ],
)
def test_digests_of_different_histories_differ_and_never_converge(other: list[Entry]) -> None:
    assert digest_of(other) != digest_of(BASE)
    more: list[Entry] = [(9, [(b"Ia", b"equal from here on")])]
    assert digest_of(other + more) != digest_of(BASE + more)


def test_the_digest_encodes_lists_of_writes_unambiguously() -> None:
    for writes, other_writes in (
        ([DELETED, b"Ia"], [DELETED + b"Ia"]),
        ([b"Ia", DELETED], [DELETED, b"Ia"]),
        ([], [b""]),
        ([b"", b""], [b""]),
        ([b"ab", b"c"], [b"a", b"bc"]),
    ):
        assert fold(NO_DIGEST, 1, writes) != fold(NO_DIGEST, 1, other_writes)


@pytest.mark.full
@given(first=HISTORIES, second=HISTORIES)
def test_digests_are_equal_exactly_when_histories_are(first: list[Entry], second: list[Entry]) -> None:
    assert (digest_of(first) == digest_of(second)) == (first == second)


@pytest.mark.full
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(history=HISTORIES, moves=st.lists(st.sampled_from(["freeze", "refreeze", "checkpoint", "reopen"]), max_size=5))
def test_the_digest_is_independent_of_freezes_checkpoints_and_restarts(
    tmp_path_factory: pytest.TempPathFactory, history: list[Entry], moves: list[str]
) -> None:
    path = tmp_path_factory.mktemp("store")
    store, twin = LayeredStore.open(path), MemoryStore()
    after: dict[int, tuple[bytes, int]] = {0: (NO_DIGEST, 0)}  # index -> digest, entries
    applied_count = 0
    for move in [*moves, "reopen"]:
        if move == "reopen":
            store.close()
            store = LayeredStore.open(path)
            digest, applied_count = after[store.index_applied]
            assert store.digest == digest
        elif move == "freeze" and not store.is_frozen:
            store.freeze()
        elif move == "refreeze" and store.is_frozen:
            store.refreeze()
        elif move == "checkpoint":
            if not store.is_frozen:
                store.freeze()
            store.write_frozen()
            store.checkpointed()
        for entry in history[applied_count : applied_count + 2]:
            play(store, [entry])
            if twin.index_applied < entry[0]:
                play(twin, [entry])
                after[entry[0]] = (twin.digest, applied_count + 1)
            assert store.digest == after[entry[0]][0]
            applied_count += 1
    store.close()


@pytest.mark.parametrize("kind", ["memory", "layered"])
def test_skipping_entries_advances_the_applied_index_without_changing_the_digest(tmp_path: Path, kind: str) -> None:
    store = MemoryStore() if kind == "memory" else LayeredStore.open(tmp_path)
    before = play(store, BASE)
    store.skip(5)
    assert (store.index_applied, store.digest) == (5, before)
    for index in (4, 0):
        with pytest.raises(ValueError, match="goes back"):
            store.skip(index)
    store.put(b"Ia", b"1")
    with pytest.raises(RuntimeError, match="in part"):
        store.skip(6)
    store.mark_applied(6)
    if isinstance(store, LayeredStore):
        store.skip(8)
        store.checkpoint()
        expected = store.digest
        store.close()
        store = LayeredStore.open(tmp_path)
        assert (store.index_applied, store.digest) == (8, expected)
    store.close()


def test_a_checkpoint_keeps_the_digest_of_its_own_index(tmp_path: Path) -> None:
    store = LayeredStore.open(tmp_path)
    first = play(store, BASE)
    store.freeze()
    play(store, [(4, [(b"Iz", b"1")])])
    store.write_frozen()
    store.checkpointed()
    store.close()
    store = LayeredStore.open(tmp_path)
    assert (store.index_applied, store.digest) == (3, first)
    store.close()


def rewrite_record(directory: Path, value: bytes) -> None:
    with lmdb.open(str(directory), lib_version=0, map_size=1 << 30) as env, env.begin(write=True) as txn:
        txn.put(b"\0keelfs", value)


@pytest.mark.parametrize("size", [0, 1, 15])
def test_a_store_record_with_a_truncated_digest_raises_store_corrupt(tmp_path: Path, size: int) -> None:
    LayeredStore.open(tmp_path).close()
    rewrite_record(tmp_path, struct.pack(">4sIQ", b"KEEL", 1, 7) + bytes(size))
    with pytest.raises(StoreCorrupt, match="within the digest"):
        LayeredStore.open(tmp_path)
