"""Data processes, as real children: they deliver verified blocks, and nothing that happens to them reaches a reader."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keelfs.base.errors import ClientError
from keelfs.client import assembly
from keelfs.client.blocks.cache_settings import CacheSettings
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.settings import MIB, DataSettings, StoreLimits
from keelfs.client.blocks.tier import Fetch, Found, Span
from keelfs.client.data.processes import protocol, tier
from keelfs.client.data.processes.tier import DataProcesses
from keelfs.objects.codec import Codec
from keelfs.objects.compression import Compression
from keelfs.objects.stores import open_store
from keelfs.objects.volume_settings import DataAccess, VolumeSettings
from tests.waiting import until

PAYLOAD = os.urandom(MIB)
REF = BlockRef(7, 0, MIB)
FURTHER = b"from the mount's own tiers"


class Mount:
    """With one data process, and a store that has the block REF."""

    def __init__(self, home: Path, codec: Codec) -> None:
        self.home, self.missed = home, []
        self.settings = DataSettings("vol", block_bytes=MIB, uuid="u", codec=codec)
        self.volume = self.store("objects")
        self.processes = DataProcesses(1, 16 * MIB, self.settings, (CacheSettings((home / "cache",), 1 << 30), "x"))
        self._tier = self.processes.tier(self, self.missed.append)

    def store(self, name: str) -> VolumeSettings:
        key, url = self.settings.objects.key(*REF), f"file://{self.home}/{name}"
        with contextlib.closing(open_store(url)) as store:
            store.put(key, (self.settings.codec.encode(PAYLOAD, self.settings.objects.block(key)),))
        return VolumeSettings(url)

    @property
    def pid(self) -> int:
        """0 while no process is ready."""
        return next(iter(self.processes.pids), 0)

    async def ready(self, after: int = 0) -> int:
        await until(lambda: self.pid not in (0, after), "a data process")
        return self.pid

    async def read(self, fetch: Fetch) -> Found:
        return Found(0, memoryview(FURTHER))

    async def get(self, ref: BlockRef = REF, span: Span | None = None, **more: bool) -> bytes:
        return bytes((await self._tier.read(Fetch(ref, span or Span(0, ref.size), None, **more))).payload)


@contextlib.asynccontextmanager
async def mounted(home: Path, codec: Codec | None = None) -> AsyncIterator[Mount]:
    mount = Mount(home, codec or Codec())
    try:
        mount.processes.follow(mount.volume)
        await mount.ready()
        yield mount
    finally:
        await mount.processes.close()


def damage(directory: Path) -> None:
    (path,) = directory.rglob("7_0_*")
    path.write_bytes(bytes(100) + path.read_bytes()[100:])


async def test_a_process_decrypts_fills_the_cache_and_ends_with_its_mount(tmp_path: Path) -> None:
    async with mounted(tmp_path, Codec(Compression.LZ4, lambda _: bytes(range(32)))) as mount:
        assert await mount.get() == PAYLOAD
        damage(tmp_path / "objects")
        assert await mount.get() == PAYLOAD
        stats, pid = mount.processes.stats(), mount.pid
        assert (stats["cache_misses"], stats["cache_hits"], len(mount.missed)) == (1, 1, 1)
        assert MIB < stats["fetched_bytes"] < 1.01 * MIB
    assert _is_gone(pid)


async def test_the_mount_fetches_parts_warm_ups_and_what_a_process_cannot(tmp_path: Path) -> None:
    async with mounted(tmp_path) as mount:
        pid = mount.pid
        assert await mount.get(span=Span(0, MIB // 2)) == FURTHER
        assert await mount.get(is_warming=True) == FURTHER
        assert await mount.get(REF._replace(slice=8)) == FURTHER  # missing
        damage(tmp_path / "objects")
        assert await mount.get() == FURTHER
        mount.processes.follow(mount.volume)
        assert mount.pid == pid

        mount.processes.follow(mount.store("moved"))
        pid = await mount.ready(after=pid)
        assert await mount.get() == PAYLOAD

        mount.processes.follow(dataclasses.replace(mount.volume, data_access=DataAccess.PRESIGNED))
        assert await mount.get() == FURTHER
        await until(lambda: _is_gone(pid), "the end of the process")


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["dies", "hangs"])
async def test_a_process_that_dies_or_hangs_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(tier, "_ANSWER_S", 1)
        async with mounted(tmp_path) as mount:
            patch.undo()  # its successor may take its time
            os.kill(pid := mount.pid, number)
            await until(lambda: _is_halted(pid), "the signal")
            assert await mount.get() == FURTHER
            await mount.ready(after=pid)
            assert await mount.get() == PAYLOAD


async def test_a_process_that_hangs_before_it_is_ready_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mount, told = Mount(tmp_path, Codec()), tmp_path / "pid"
    try:
        with monkeypatch.context() as patch:
            patch.setattr(tier, "_COMMAND", ("sh", "-c", f"echo $$ >{told}; exec sleep 1000"))
            patch.setattr(tier, "_START_S", 0.2)
            patch.setattr(tier, "_END_S", 0.2)
            mount.processes.follow(mount.volume)
            await until(lambda: told.exists() and told.read_text(), "the first process")
            pid = int(told.read_text())
            await until(lambda: _is_gone(pid), "its end")
        await mount.ready()
        assert await mount.get() == PAYLOAD
    finally:
        await mount.processes.close()


async def test_a_process_gets_no_volume_key_and_admits_no_debugger(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a process itself can ask whether it is dumpable. This one reports when it would begin to serve."""
    program = f"""if True:
        import ctypes, os, pathlib, sys
        from keelfs.client.data.processes import child
        async def report(*arguments):
            is_dumpable = ctypes.CDLL(None).prctl(3, 0, 0, 0, 0)  # PR_GET_DUMPABLE
            secrets = [name for name, value in os.environ.items() if value == "withheld"]
            pathlib.Path({str(tmp_path / "report")!r}).write_text(repr((is_dumpable, secrets)))
            await serve(*arguments)
        serve, child._serve = child._serve, report
        child.main(sys.argv[1:])
    """
    monkeypatch.setattr(tier, "_COMMAND", (sys.executable, "-c", program))
    monkeypatch.setenv("KEELFS_KEY", "withheld")
    monkeypatch.setenv("KEELFS_TOKEN", "withheld")
    async with mounted(tmp_path):
        assert (tmp_path / "report").read_text() == "(0, [])"


def _is_gone(pid: int) -> bool:
    return not Path(f"/proc/{pid}").exists()


def _is_halted(pid: int) -> bool:
    try:
        return all(path.read_text().rpartition(")")[2].split()[0] in "TZ" for path in Path(f"/proc/{pid}").glob("task/*/stat"))
    except OSError:
        return True


def test_a_process_of_another_version_refuses_to_start() -> None:
    with pytest.raises(ClientError, match=r"the mount runs version 0\.0\.1, but .* is installed; mount again"):
        protocol.Setup.decode(b'["0.0.1"]\n')


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"group": object()}, "does not work with --cache-group"),
        ({"store": StoreLimits(download_bytes_per_s=MIB)}, "does not work with --download-limit"),
        ({"buffer_bytes": 127 * MIB}, "4 needs a --buffer-size of at least 128MiB"),
    ],
)
def test_options_that_exclude_processes_are_refused(options: dict, advice: str) -> None:
    with pytest.raises(ClientError, match=advice):
        assembly.check_processes(assembly.ClientConfig(url=None, cache=None, data_processes=4, **options), 4 * MIB)
