"""Replacing a store's state despite crashes, a full disk or a second server. Also covers views and state streams."""

from __future__ import annotations

import os
import random
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from keelfs.core.chain import NO_DIGEST
from keelfs.metaserver.store import state_stream
from keelfs.metaserver.store.errors import StoreBusy, StoreError, StoreFull
from keelfs.metaserver.store.incoming import IncomingFile
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.metaserver.store.lmdb_store import LmdbStore
from tests.kit.forks import Fork
from tests.kit.state_in_memory import MemoryStore

NEW_DIGEST = b"n" * 16
NEW_INDEX = 900


def state(seed: int, count: int = 3000) -> dict[bytes, bytes]:
    rng = random.Random(seed)
    return {b"I%06d" % rng.randrange(10**6): rng.randbytes(rng.randrange(120)) for _ in range(count)}


def fill(store: LayeredStore, pairs: dict[bytes, bytes], index: int) -> None:
    for key, value in pairs.items():
        store.put(key, value)
    store.mark_applied(index)


def replace_state(store: LayeredStore | MemoryStore, pairs: dict[bytes, bytes], index: int = NEW_INDEX) -> None:
    incoming = store.receive(index, NEW_DIGEST)
    try:
        for run in state_stream.decode(state_stream.encode(sorted(pairs.items()))):
            incoming.add(run)
        incoming.finish()
        store.adopt(incoming)
    except BaseException:
        incoming.discard()
        raise


OLD, NEW = state(1), state(2)


@pytest.fixture
def old(tmp_path: Path) -> Iterator[LayeredStore]:
    """A store with OLD on the disk at index 5."""
    store = LayeredStore.open(tmp_path / "state")
    fill(store, OLD, 5)
    store.checkpoint()
    yield store
    store.close()


def test_replacing_the_state_clears_every_layer(old: LayeredStore) -> None:
    old.put(b"Ifrozen", b"1")
    old.mark_applied(6)
    old.freeze()
    put, delete = old.put, old.delete
    put(b"Ihot", b"1")
    old.mark_applied(7)
    replace_state(old, NEW)
    assert dict(old.full_scan()) == NEW
    assert (old.index_applied, old.index_durable, old.digest) == (NEW_INDEX, NEW_INDEX, NEW_DIGEST)
    assert (old.is_clean, old.is_frozen, old.dirty_keys, old.stat().entries) == (True, False, 0, len(NEW))
    put(b"Ihot", b"2")
    delete(min(NEW))
    old.mark_applied(NEW_INDEX + 1)
    old.checkpoint()
    assert old.get(b"Ihot") == b"2"
    assert old.get(min(NEW)) is None


def test_the_state_can_be_replaced_repeatedly(old: LayeredStore) -> None:
    for seed in range(4):
        replace_state(old, state(seed, 500), NEW_INDEX + seed)
        old.put(b"Ix", b"%d" % seed)
        old.mark_applied(NEW_INDEX + seed)
        old.checkpoint()
    assert dict(old.full_scan()) == state(3, 500) | {b"Ix": b"3"}


@pytest.mark.full
def test_an_incoming_state_with_large_values_survives_reopening(old: LayeredStore, tmp_path: Path) -> None:
    big = {b"I%03d" % n: os.urandom(1 << 20) for n in range(12)} | {b"Imax": bytes(state_stream.VALUE_MAX)}
    replace_state(old, big)
    old.close()
    reopened = LmdbStore.open(tmp_path / "state", verify=True)
    assert dict(reopened.full_scan()) == big
    reopened.close()


def test_an_installed_state_is_packed_densely_into_lmdb_pages(old: LayeredStore) -> None:
    pairs = {b"E" + n.to_bytes(8, "big"): bytes(60) for n in range(30_000)}
    replace_state(old, pairs)
    assert old.stat().used_bytes < 1.25 * sum(len(k) + len(v) + 10 for k, v in pairs.items())


def test_state_replacement_refuses_steps_that_are_out_of_order(old: LayeredStore) -> None:
    incoming = old.receive(NEW_INDEX, NEW_DIGEST)
    with pytest.raises(RuntimeError, match="not finished"):
        old.adopt(incoming)
    incoming.finish()
    for step in (incoming.finish, lambda: incoming.add([(b"Ia", b"")])):
        with pytest.raises(RuntimeError, match="finished or discarded"):
            step()
    old.mark_applied(NEW_INDEX + 1)
    with pytest.raises(ValueError, match="goes back"):
        old.adopt(incoming)
    incoming.discard()
    incoming.discard()
    assert dict(old.full_scan()) == OLD


def test_the_store_stays_locked_throughout_a_replacement(old: LayeredStore, tmp_path: Path) -> None:
    def assert_locked() -> None:
        with pytest.raises(StoreBusy):
            LmdbStore.open(tmp_path / "state")

    incoming = old.receive(NEW_INDEX, NEW_DIGEST)
    assert_locked()
    assert incoming.path.exists(), "an opening that is refused touches nothing"
    incoming.finish()
    old.adopt(incoming)
    assert_locked()
    old.close()
    LmdbStore.open(tmp_path / "state").close()


@pytest.mark.full
def test_an_external_lmdb_reader_keeps_its_view_while_the_state_is_replaced(old: LayeredStore, tmp_path: Path) -> None:
    """LMDB's reader table belongs to the old file. The new file must not inherit its transaction numbers."""
    script = (
        "import sys; from pathlib import Path; from keelfs.metaserver.store.lmdb_store import LmdbStore\n"
        "store = LmdbStore.open(Path(sys.argv[1]), readonly=True); print(store.index, flush=True); sys.stdin.readline()\n"
        "print(sum(1 for _ in store.full_scan()), store.index)"
    )
    for index in range(6, 10):
        old.put(b"Imore", b"%d" % index)
        old.mark_applied(index)
        old.checkpoint()
    command = [sys.executable, "-c", script, str(tmp_path / "state")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader:
        assert reader.stdout is not None
        assert reader.stdout.readline() == "9\n"
        replace_state(old, NEW)
        for index in range(NEW_INDEX + 1, NEW_INDEX + 6):
            old.put(b"I%06d" % index, b"x")
            old.mark_applied(index)
            old.checkpoint()
        output, _ = reader.communicate("\n")
    assert output == f"{len(OLD) + 1} 9\n"
    expected = NEW | {b"I%06d" % index: b"x" for index in range(NEW_INDEX + 1, NEW_INDEX + 6)}
    assert dict(old.full_scan()) == expected
    old.close()
    reopened = LmdbStore.open(tmp_path / "state", verify=True)
    assert (dict(reopened.full_scan()), reopened.index) == (expected, NEW_INDEX + 5)
    reopened.close()


# -- crashes -----------------------------------------------------------------------------------------------------------------


def with_kill_point(name: str, real: Callable[..., Any], steps: list[str], kill_at: int, when: str) -> Callable[..., Any]:
    def step(*args: Any, **kwargs: Any) -> Any:
        steps.append(name)
        is_kill_step = len(steps) == kill_at
        if is_kill_step and when == "before":
            os.kill(os.getpid(), signal.SIGKILL)
        try:
            return real(*args, **kwargs)
        finally:
            if is_kill_step:
                os.kill(os.getpid(), signal.SIGKILL)

    return step


def replace_stepwise(directory: Path, kill_at: int, when: str) -> list[str]:
    """Replace the state, and kill this process before or after step `kill_at` (counted from 1).

    Returns the names of the steps if the process survives.
    """
    store = LayeredStore.open(directory)
    steps: list[str] = []
    for name in ("unlink", "rename", "fsync", "truncate", "open"):
        setattr(os, name, with_kill_point(name, getattr(os, name), steps, kill_at, when))
    for name in ("add", "finish"):
        setattr(IncomingFile, name, with_kill_point(name, getattr(IncomingFile, name), steps, kill_at, when))
    replace_state(store, NEW)
    return steps


def in_child(body: Callable[[], list[str]]) -> list[str] | None:
    """Run `body` in a forked process, and return its result, or None if the process was killed.

    Forking is safe because no store is open and no thread is running.
    """
    code, steps = Fork(body).wait()
    assert code in (0, -signal.SIGKILL)
    return steps


@pytest.mark.full
def test_a_kill_at_any_replacement_step_leaves_the_old_or_the_new_state(old: LayeredStore, tmp_path: Path) -> None:
    old.close()
    template = tmp_path / "template"
    shutil.copytree(tmp_path / "state", template)
    steps = in_child(lambda: replace_stepwise(tmp_path / "state", 0, "never"))
    assert steps is not None
    renamed = steps.index("rename")
    assert steps[renamed + 1 :] == ["unlink", "open", "fsync"], "the directory is synced before the old state is let go"
    assert "fsync" in steps[steps.index("finish") : renamed], "the new state is on the disk before it gets the name"
    outcomes = {"old": 0, "new": 0}
    interesting = [1, 2, steps.index("finish") - 1, *range(steps.index("finish"), len(steps) + 1)]
    for kill_at in interesting:
        for when in ("before", "after"):
            directory = tmp_path / f"killed-{kill_at}-{when}"
            shutil.copytree(template, directory)
            assert in_child(partial(replace_stepwise, directory, kill_at, when)) is None
            store = LayeredStore.open(directory, create=False)
            is_new = store.index_applied == NEW_INDEX
            expected = (NEW, NEW_INDEX, NEW_DIGEST) if is_new else (OLD, 5, store.digest)
            assert (dict(store.full_scan()), store.index_applied, store.digest) == expected, (steps[kill_at - 1], when)
            assert is_new == (kill_at > renamed + 1 or (kill_at == renamed + 1 and when == "after"))
            assert not (directory / "data.mdb.incoming").exists()
            outcomes["new" if is_new else "old"] += 1
            store.put(b"Igoes on", b"1")
            store.mark_applied(NEW_INDEX + 1)
            store.checkpoint()
            store.close()
            shutil.rmtree(directory)
    assert min(outcomes.values()) >= 4


# -- a disk that is full or broken -------------------------------------------------------------------------------------------


def failing(name: str, error: OSError, times: int = 1) -> Callable[..., object]:
    real = getattr(os, name)
    failures_left = [times]

    def call(*args: object, **kwargs: object) -> object:
        if "state" in str(args[0]) and failures_left[0] > 0:
            failures_left[0] -= 1
            raise error
        return real(*args, **kwargs)

    return call


@pytest.mark.full
@pytest.mark.parametrize("step", ["rename", "unlink"])
@pytest.mark.parametrize("number", [28, 5])
def test_an_error_before_the_rename_leaves_the_old_state_usable(
    old: LayeredStore, monkeypatch: pytest.MonkeyPatch, step: str, number: int
) -> None:
    incoming = old.receive(NEW_INDEX, NEW_DIGEST)
    incoming.finish()
    with monkeypatch.context() as patched:
        patched.setattr(os, step, failing(step, OSError(number, os.strerror(number))))
        with pytest.raises(StoreFull if number == 28 else StoreError):
            old.adopt(incoming)
    incoming.discard()
    assert not incoming.path.exists()
    assert (dict(old.full_scan()), old.index_applied) == (OLD, 5)
    old.put(b"Igoes on", b"1")
    old.mark_applied(6)
    old.checkpoint()
    replace_state(old, NEW)
    assert dict(old.full_scan()) == NEW


def test_a_state_replacement_that_runs_out_of_space_keeps_the_old_state_and_cleans_up(tmp_path: Path) -> None:
    store = LayeredStore.open(tmp_path / "state", map_bytes=1 << 20)
    fill(store, {b"Ia": b"1"}, 5)
    store.checkpoint()
    with pytest.raises(StoreFull):
        replace_state(store, {b"I%06d" % n: bytes(500) for n in range(5000)})
    assert (dict(store.full_scan()), store.index_applied) == ({b"Ia": b"1"}, 5)
    assert sorted(path.name for path in (tmp_path / "state").iterdir()) == ["data.mdb", "keelfs.lock", "lock.mdb"]
    store.close()


@pytest.mark.needs("namespaces")
def test_replacing_the_state_on_a_full_disk_keeps_the_old_state_and_leaks_no_space(tmp_path: Path) -> None:
    point = tmp_path / "disk"
    point.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(point)], check=True)
    try:
        store = LayeredStore.open(point / "state")
        fill(store, OLD, 5)
        store.checkpoint()
        free = os.statvfs(point).f_bavail
        with pytest.raises(StoreFull):
            replace_state(store, {b"I%06d" % n: bytes(900) for n in range(12_000)})
        assert os.statvfs(point).f_bavail == free
        assert (dict(store.full_scan()), store.index_applied) == (OLD, 5)
        replace_state(store, NEW)
        assert dict(store.full_scan()) == NEW
        store.close()
    finally:
        subprocess.run(["umount", "-l", str(point)], check=True)


# -- views and streams -------------------------------------------------------------------------------------------------------

PAIRS = st.dictionaries(
    st.binary(min_size=1, max_size=20).filter(lambda key: key[0] != 0),
    st.binary(max_size=40) | st.just(bytes(300_000)),
    max_size=30,
)


@pytest.mark.full
@settings(max_examples=50, deadline=None)
@given(pairs=PAIRS, cuts=st.integers(1, 50_000))
def test_a_state_stream_round_trips_however_it_is_split(pairs: dict[bytes, bytes], cuts: int) -> None:
    chunks = list(state_stream.encode(sorted(pairs.items())))
    assert all(len(chunk) == state_stream.CHUNK_BYTES for chunk in chunks[:-1])
    assert 0 < len(chunks[-1]) <= state_stream.CHUNK_BYTES
    data = b"".join(chunks)
    pieces = [data[offset : offset + cuts] for offset in range(0, len(data), cuts)]
    for source in (chunks, pieces):
        assert [pair for run in state_stream.decode(source) for pair in run] == sorted(pairs.items())
    assert state_stream.digest_of(sorted(pairs.items()))[1] == len(pairs)


@pytest.mark.full
@settings(max_examples=100, deadline=None)
@given(pairs=st.dictionaries(st.binary(min_size=1, max_size=4), st.binary(max_size=4), max_size=5), data=st.data())
def test_a_damaged_state_stream_is_refused_unless_it_is_a_valid_encoding(
    pairs: dict[bytes, bytes], data: st.DataObject
) -> None:
    encoded = bytearray(b"".join(state_stream.encode(sorted((b"I" + key, value) for key, value in pairs.items()))))
    encoded[data.draw(st.integers(0, len(encoded) - 1))] ^= data.draw(st.integers(1, 255))
    try:
        decoded = [pair for run in state_stream.decode([bytes(encoded)]) for pair in run]
    except ValueError:
        return
    assert b"".join(state_stream.encode(decoded)) == encoded


@pytest.mark.full
@settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(seed=st.integers(0, 10**6), data=st.data())
def test_a_view_is_unaffected_by_later_entries_and_checkpoints(
    tmp_path_factory: pytest.TempPathFactory, seed: int, data: st.DataObject
) -> None:
    rng = random.Random(seed)
    store = LayeredStore.open(tmp_path_factory.mktemp("view"))
    model: dict[bytes, bytes] = {}

    def apply() -> None:
        for _ in range(rng.randrange(6)):
            key = b"I%02d" % rng.randrange(40)
            if rng.random() < 0.3:
                store.delete(key)
                model.pop(key, None)
            else:
                store.put(key, rng.randbytes(3))
                model[key] = store.get(key) or b""
        store.mark_applied(store.index_applied + 1)

    def move(name: str) -> None:
        match name:
            case "freeze" if not store.is_frozen:
                store.freeze()
            case "refreeze" if store.is_frozen:
                store.refreeze()
            case "write" if store.is_frozen:
                store.write_frozen()
            case "checkpointed" if store.is_frozen:
                store.write_frozen()
                store.checkpointed().dissolve()
            case _:
                apply()

    moves = st.lists(st.sampled_from(["freeze", "refreeze", "write", "checkpointed", "apply"]), max_size=8)
    for name in data.draw(moves):
        move(name)
    view, expected, index = store.view(), sorted(model.items()), store.index_applied
    starts_early = data.draw(st.booleans())
    pairs = view.pairs()
    scanned = [next(pairs)] if starts_early and expected else []
    for name in data.draw(moves):
        move(name)
    thread = threading.Thread(target=lambda: scanned.extend(pairs))
    thread.start()
    for _ in range(20):
        apply()
    thread.join()
    assert (scanned, view.index) == (expected, index)
    view.close()
    view.close()
    store.close()


def test_growing_replacing_or_closing_the_store_closes_its_views(old: LayeredStore) -> None:
    for end in (lambda: old._disk.grow(1 << 31), lambda: replace_state(old, NEW), old.close):
        pairs = old.view().pairs()
        next(pairs)
        end()
        with pytest.raises(StoreError, match="was closed"):
            list(pairs)


def test_receive_refuses_a_digest_that_is_not_16_bytes(old: LayeredStore) -> None:
    for store in (MemoryStore(), old):
        with pytest.raises(ValueError, match="16 bytes"):
            store.receive(store.index_applied + 1, NO_DIGEST[1:])
