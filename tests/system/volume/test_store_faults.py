"""An object store that is unavailable, full, damaged or foreign: writers wait, and reads return correct data or an error."""

from __future__ import annotations

import errno
import os
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.kit.forks import Fork
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.small_disk import write_and_sync
from tests.kit.real.tcp_proxy import Proxy
from tests.kit.stores.object_servers import CREDENTIALS, Bucket, Folder, Store
from tests.kit.waiting import wait_for

BLOCK = 1 << 20


def noise(size: int, seed: int = 0) -> bytes:
    return random.Random(seed).randbytes(size)


@contextmanager
def volume_on(store: Store, home: Path, *mount_options: str) -> Iterator[Cluster]:
    """A volume of 1 MiB blocks on the store, mounted as 'mnt'."""
    with Cluster(home, store=store.url, env=store.env) as cluster:
        cluster.start("--block-size", "1MiB")
        cluster.mount("mnt", *mount_options)
        yield cluster


@pytest.fixture(params=["file", "s3"])
def store(request: pytest.FixtureRequest, home: Path) -> Iterator[Store]:
    if request.param == "file":
        yield Folder(home / "objects")
        return
    with closing(Bucket(request.getfixturevalue("moto"))) as bucket:
        yield bucket


def read_errno(path: Path, expected: bytes, offset: int) -> int:
    """Read `len(expected)` bytes at `offset`, and return 0 or the errno of the failed read.

    All bytes that are read must match `expected`, including those before an error.
    """
    fd = os.open(path, os.O_RDONLY)
    bytes_read = 0
    try:
        while bytes_read < len(expected):
            piece = os.pread(fd, len(expected) - bytes_read, offset + bytes_read)
            assert piece, "the end of the file"
            assert piece == expected[bytes_read : bytes_read + len(piece)], "wrong bytes"
            bytes_read += len(piece)
    except OSError as error:
        return error.errno or -1
    finally:
        os.close(fd)
    return 0


# --- damage


def flip(data: bytes) -> bytes:
    return data[:300_000] + bytes([data[300_000] ^ 1]) + data[300_001:]


DAMAGE: dict[str, Callable[[bytes], bytes]] = {
    "one bit": flip,
    "cut short": lambda data: data[:-1000],
    "cut to nothing": lambda data: b"",
    "other bytes": lambda data: noise(len(data), 99),
    "zeros": lambda data: bytes(len(data)),
}


@pytest.mark.full
def test_damaged_objects_give_eio_and_never_wrong_bytes(store: Store, home: Path) -> None:
    data = noise(3 * BLOCK)
    with volume_on(store, home) as cluster:
        damaged_paths: dict[str, Path] = {}
        for kind, damage in DAMAGE.items():
            before = store.keys().keys()
            path = damaged_paths[kind] = cluster.mountpoint / kind
            path.write_bytes(data)
            middle = next(key for key in store.keys().keys() - before if f"_1_{BLOCK}" in key)
            store.put(middle, damage(store.get(middle)))
        before = store.keys().keys()
        damaged_paths["gone"] = cluster.mountpoint / "gone"
        damaged_paths["gone"].write_bytes(data)
        store.delete(next(key for key in store.keys().keys() - before if f"_1_{BLOCK}" in key))
        cluster.unmount("mnt")

        # Use a fresh cache directory, because the writer's cache has intact blocks, which would hide the damage.
        cluster.mount("mnt", "--cache-dir", str(home / "fresh"))
        for kind, path in damaged_paths.items():
            # Read the whole block, a small range at the flipped bit, and a range that starts in an intact block.
            for size, offset in ((BLOCK, BLOCK), (100, BLOCK + 300_000), (BLOCK, BLOCK // 2 + 17)):
                assert read_errno(path, data[offset : offset + size], offset) == errno.EIO, (kind, size, offset)
            assert read_errno(path, data[:BLOCK], 0) == read_errno(path, data[2 * BLOCK :], 2 * BLOCK) == 0, kind
            # Overwriting the whole damaged block repairs the file.
            with open(path, "r+b") as file:
                file.seek(BLOCK)
                file.write(data[BLOCK : 2 * BLOCK])
            assert path.read_bytes() == data, kind


@pytest.mark.full
def test_a_damaged_block_in_the_disk_cache_is_healed_from_the_store(moto: int, home: Path) -> None:
    data = noise(3 * BLOCK + 500_000)
    with closing(Bucket(moto)) as store, volume_on(store, home) as cluster:
        (cluster.mountpoint / "f").write_bytes(data)
        cluster.keelfs("warmup", cluster.mountpoint / "f")
        cluster.unmount("mnt")
        cached = sorted(path for path in (home / "mnt.cache").rglob("*_*") if path.is_file())
        assert len(cached) == 4
        good = {path: path.read_bytes() for path in cached}
        for path, damage in zip(
            cached, (flip, DAMAGE["cut short"], DAMAGE["other bytes"], DAMAGE["cut to nothing"]), strict=True
        ):
            path.write_bytes(damage(good[path]))
        cluster.mount("mnt")
        assert (cluster.mountpoint / "f").read_bytes() == data
        cluster.unmount("mnt")
        assert {path: path.read_bytes() for path in cached} == good


@pytest.mark.full
def test_cached_blocks_of_a_destroyed_volume_are_not_used_by_its_successor(moto: int, home: Path) -> None:
    """The volume is destroyed and recreated on the same store, so object keys are reused for different bytes."""
    with closing(Bucket(moto)) as store, volume_on(store, home) as cluster:
        (cluster.mountpoint / "f").write_bytes(noise(2 * BLOCK, 1))
        cluster.unmount("mnt")
        cluster.keelfs("volume", "destroy", cluster.url, "--yes", "--force")
        assert not store.keys()
        cluster.keelfs("format", cluster.url, "--store", store.url, "--block-size", "1MiB")
        cluster.mount("mnt")
        (cluster.mountpoint / "f").write_bytes(noise(2 * BLOCK, 2))
        assert (cluster.mountpoint / "f").read_bytes() == noise(2 * BLOCK, 2)


# --- an unreachable store


@pytest.mark.full
@pytest.mark.parametrize("seconds", [4, 27])  # below a reader's deadline
def test_writers_and_readers_wait_during_a_store_outage(home: Path, moto: int, seconds: float) -> None:
    """The store becomes unreachable while writers and readers need it, and then recovers."""
    with Proxy(moto) as proxy, closing(Bucket(moto, proxy.port)) as store, volume_on(store, home) as cluster:
        top = cluster.mountpoint
        (top / "old").write_bytes(old := noise(3 * BLOCK, 1))
        (top / "cold").write_bytes(cold := noise(2 * BLOCK, 2))
        cluster.unmount("mnt")
        cluster.mount("mnt", "--cache-dir", str(home / "fresh"))
        assert (top / "old").read_bytes() == old
        proxy.off()
        results: dict[str, bool] = {}

        def write(name: str, size: int) -> None:
            with open(top / name, "wb") as file:
                file.write(noise(size, 3))
                file.flush()
                os.fsync(file.fileno())
            results[name] = True

        def read() -> None:
            results["cold"] = (top / "cold").read_bytes() == cold

        threads = [threading.Thread(target=write, args=(f"new{size}", size)) for size in (100_000, 5 * BLOCK + 1)]
        threads.append(threading.Thread(target=read))
        for thread in threads:
            thread.start()
        # Operations that need no store still work: metadata changes, inline files, and reads from memory.
        (top / "small").write_bytes(b"inline")
        os.rename(top / "small", top / "renamed")
        assert (top / "old").read_bytes() == old
        assert sorted(set(os.listdir(top)) & {"renamed", "old", "small"}) == ["old", "renamed"]
        threads[0].join(seconds)
        assert not results, "somebody did not wait for the store"
        proxy.on()
        for thread in threads:
            thread.join(120)
        assert results == {"cold": True, "new100000": True, f"new{5 * BLOCK + 1}": True}
        cluster.unmount("mnt")
        cluster.mount("mnt", "--cache-dir", str(home / "fresher"))
        for size in (100_000, 5 * BLOCK + 1):
            assert (top / f"new{size}").read_bytes() == noise(size, 3)


@pytest.mark.full
def test_io_fails_after_the_store_timeout_and_works_when_the_store_returns(home: Path, moto: int) -> None:
    with Proxy(moto) as proxy, closing(Bucket(moto, proxy.port)) as store, volume_on(store, home) as cluster:
        path, new, data = cluster.mountpoint / "f", cluster.mountpoint / "new", noise(2 * BLOCK)
        path.write_bytes(data)
        cluster.unmount("mnt")
        cluster.mount("mnt", "--cache-dir", str(home / "fresh"), "--store-timeout", "3s")
        proxy.off()
        started = time.monotonic()
        assert read_errno(path, data[5000:6000], 5000) == errno.EIO
        assert time.monotonic() - started > 2
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            write_and_sync(new, data)
        proxy.on()
        write_and_sync(new, data)
        assert path.read_bytes() == new.read_bytes() == data


@pytest.mark.full
def test_umount_during_a_store_outage_waits_until_all_data_is_stored(home: Path, moto: int) -> None:
    """This includes data that was never fsynced: the writer was killed before it closed the file."""
    with Proxy(moto) as proxy, closing(Bucket(moto, proxy.port)) as store, volume_on(store, home) as cluster:
        proxy.off()

        def write_and_die() -> None:
            fd = os.open(cluster.mountpoint / "f", os.O_CREAT | os.O_WRONLY)
            os.write(fd, noise(BLOCK + 5))
            os.kill(os.getpid(), 9)

        assert Fork(write_and_die).wait() == (-9, None)
        finished: list[int] = []
        umount = threading.Thread(target=lambda: finished.append(keelfs("umount", cluster.mountpoint).returncode))
        umount.start()
        wait_for(lambda: not os.path.ismount(cluster.mountpoint), "the mountpoint to be free")
        umount.join(2)
        assert not finished, "umount returned before the data was stored"
        proxy.on()
        umount.join(60)
        assert finished == [0]
        process = cluster.mounts.pop("mnt")
        assert process.wait() == 0
        cluster.mount("mnt", "--cache-dir", str(home / "fresh"))
        assert (cluster.mountpoint / "f").read_bytes() == noise(BLOCK + 5)


# --- an unusable store


@pytest.mark.full
def test_format_or_mount_fails_if_the_store_is_not_writable(home: Path) -> None:
    (home / "a file").write_bytes(b"")
    (home / "f").mkdir()
    cases = {
        f"file://{home}/a%20file": (12, "not a directory"),
        f"file://{home}/a%20file/below": (12, "not a directory"),
    }
    with Cluster(home / "f", env=CREDENTIALS) as cluster:
        cluster.server.start()
        for number, (url, (code, reason)) in enumerate(cases.items()):
            (home / "mnt").mkdir(exist_ok=True)
            process = cluster.keelfs("format", f"keel://{cluster.address}/v{number}", "--store", url, check=False)
            if process.returncode == 0:
                cache = ("--cache-dir", home / "cache")
                process = cluster.keelfs("mount", f"keel://{cluster.address}/v{number}", home / "mnt", *cache, check=False)
            assert process.returncode == code, url
            assert reason in process.stderr.lower(), url
            assert "Traceback" not in process.stderr
            assert not os.path.ismount(home / "mnt")


@pytest.mark.full
def test_mount_fails_if_the_cache_path_is_not_a_directory(home: Path, moto: int) -> None:
    with closing(Bucket(moto)) as store, volume_on(store, home) as cluster:
        (home / "file").touch()
        (home / "second").mkdir()
        process = cluster.keelfs("mount", cluster.url, home / "second", "--cache-dir", home / "file/below", check=False)
        assert process.returncode == 1
        assert "cannot use the cache directory" in process.stderr
        assert "Traceback" not in process.stderr


def test_format_or_mount_fails_if_the_store_is_unreachable(home: Path) -> None:
    with Cluster(home, store="s3://bucket?endpoint=http://127.0.0.1:9", env=CREDENTIALS) as cluster:
        cluster.server.start()
        process = cluster.keelfs("format", cluster.url, "--store", cluster.store, check=False)
        if process.returncode == 0:
            (home / "mnt").mkdir()
            process = cluster.keelfs("mount", cluster.url, home / "mnt", "--cache-dir", home / "cache", check=False)
        assert process.returncode == 1
        assert "127.0.0.1:9" in process.stderr
        assert "Traceback" not in process.stderr
