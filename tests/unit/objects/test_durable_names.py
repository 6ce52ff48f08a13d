"""Durability across a power cut, on a disk that promises no more than POSIX: only fsynced data and names survive."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from keelfs.base import directory_syncs
from keelfs.cli.commands import token
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.object_store import ObjectStoreError
from keelfs.tls.certificates import make_ca
from tests.kit.waiting import DEADLINE_S, wait_for


class Disk:
    """Records the fsyncs below `top`."""

    def __init__(self, top: Path) -> None:
        self.top = top
        self.names: dict[Path, set[str]] = {}
        self.files: set[int] = set()
        self.syncs: list[Path] = []

    def fsync(self, fd: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{fd}"))
        self.syncs.append(path)
        if path.is_dir():
            self.names[path] = set(os.listdir(fd))
        else:
            self.files.add(os.fstat(fd).st_ino)

    def has_durable_name(self, path: Path) -> bool:
        return path == self.top or (path.name in self.names.get(path.parent, ()) and self.has_durable_name(path.parent))

    def is_durable(self, path: Path) -> bool:
        return self.has_durable_name(path) and path.stat().st_ino in self.files


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Disk:
    recorder = Disk(tmp_path.resolve())
    monkeypatch.setattr(os, "fsync", recorder.fsync)
    return recorder


def test_put_makes_an_object_and_all_its_parent_directories_durable(disk: Disk) -> None:
    root = disk.top / "new/objects"
    store = LocalDir(root)
    for key in ("marker", "v/chunks/0/a", "v/chunks/0/b", "v/chunks/1/a"):
        store.put(key, [b"x"])
        assert disk.is_durable(root / key)
    disk.syncs.clear()
    store.put("v/chunks/1/b", [b"x"])
    assert [path.is_dir() for path in disk.syncs] == [False, True], "the data before its name, and no directory above"


def test_put_syncs_directories_that_another_process_has_created(disk: Disk) -> None:
    store = LocalDir(disk.top)
    (disk.top / "v/0").mkdir(parents=True)
    (disk.top / "v/0/theirs").touch()
    assert store.size("v/0/theirs") == 0
    store.put("v/0/ours", [b"x"])
    assert disk.is_durable(disk.top / "v/0/ours")


def test_a_put_fails_if_its_directory_cannot_be_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = LocalDir(tmp_path)
    monkeypatch.setattr(directory_syncs, "sync_directory", lambda path, **_: os.close(-1))
    with pytest.raises(ObjectStoreError):
        store.put("a", [b"x"])


def test_threads_that_arrive_during_an_fsync_share_the_next_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    syncs, calls, arrived, lock = directory_syncs.DirectorySyncs(), [], [], threading.Lock()

    class Counting:
        def __enter__(self) -> None:
            arrived.append(1)
            lock.acquire(timeout=DEADLINE_S)

        def __exit__(self, *_: object) -> None:
            lock.release()

    def slow(path: str) -> None:
        calls.append(path)
        wait_for(lambda: len(arrived) == 9, "the other threads")

    sync_state = directory_syncs._SyncState(Counting())
    monkeypatch.setattr(directory_syncs, "_SyncState", lambda: sync_state)
    monkeypatch.setattr(directory_syncs, "sync_directory", slow)
    with ThreadPoolExecutor(9) as pool:
        first = pool.submit(syncs.sync, "d")
        wait_for(lambda: calls, "the first fsync")
        list(pool.map(syncs.sync, ["d"] * 8))
        first.result()
    assert len(calls) == 2


def test_certificates_tokens_and_the_state_are_durable_in_new_directories(disk: Disk) -> None:
    assert disk.is_durable(make_ca(disk.top / "new/certs"))
    token._replace(disk.top / "token", "secret")
    assert disk.is_durable(disk.top / "token")
    LayeredStore.open(disk.top / "state").close()
    assert disk.has_durable_name(disk.top / "state/data.mdb")
