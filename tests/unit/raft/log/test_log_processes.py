"""The log with real processes and file systems: kill -9 during writes, and a full disk."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.raft.errors import Refused
from keelfs.raft.log.wal import Wal, WalOptions

ROUNDS = 10
ROOT = Path(__file__).resolve().parents[4]
OPTIONS = WalOptions(segment_bytes=64 << 10, first_segment_bytes=32 << 10)

WRITER = textwrap.dedent(
    """
    import asyncio, sys
    from keelfs.raft.cluster.replicator import ClusterOptions, ClusterReplicator
    from keelfs.raft.log.raft_log import RaftLogOptions
    from keelfs.raft.log.wal import WalOptions
    from tests.kit.servers.fixed_policy import FixedPolicy

    class State:
        index_applied = index_durable = last_data = 0
        digest, overloaded = bytes(16), False
        def skip(self, index):
            self.index_applied = index
        def apply(self, index, term, payload, hint):
            assert payload == b"%d" % index + b"." * (index % 700), index
            self.index_applied = State.last_data = index
            return index

    async def main(directory, inline):
        options = ClusterOptions(raft_log=RaftLogOptions(WalOptions(segment_bytes=64 << 10, first_segment_bytes=32 << 10)))
        replicator = ClusterReplicator(directory, State(), options, policy=FixedPolicy(inline=inline == "inline"))
        await replicator.start()
        await replicator.replayed()
        print("start", State.last_data, flush=True)
        index = replicator.status().index_last
        while True:
            batch = [replicator.propose(b"%d" % i + b"." * (i % 700)) for i in range(index + 1, index + 9)]
            index = (await asyncio.gather(*batch))[-1]
            print("acked", index, flush=True)

    asyncio.run(main(*sys.argv[1:]))
    """
)


@pytest.mark.full
def test_kill_9_loses_nothing_that_was_acknowledged(tmp_path: Path) -> None:
    """The state is empty at each start, so every round replays and checks the whole log."""
    rng = random.Random(9)
    acked = 0
    for number in range(ROUNDS):
        mode = ("inline", "thread")[number % 2]
        command = [sys.executable, "-c", WRITER, str(tmp_path / "node"), mode]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT) as writer:
            try:
                assert writer.stdout is not None
                word, last = writer.stdout.readline().split()
                assert word == "start"
                assert int(last) >= acked
                for _ in range(rng.randint(1, 60)):
                    acked = int(writer.stdout.readline().split()[1])
                writer.send_signal(signal.SIGKILL)
                for line in writer.stdout:  # acknowledgments that it printed before it died
                    if line.endswith("\n"):
                        acked = int(line.split()[1])
            finally:
                writer.kill()
    assert acked > ROUNDS


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A private file system of 1 MiB."""
    mountpoint = tmp_path / "small"
    mountpoint.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "keelfs-test", str(mountpoint)], check=True)
    try:
        yield mountpoint
    finally:
        subprocess.run(["umount", "-l", str(mountpoint)], check=True)


def fill_up(directory: Path) -> Path:
    filler = directory / "filler"
    with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(4096))
    return filler


@pytest.mark.needs("namespaces")
def test_the_wal_refuses_entries_on_a_real_full_disk_and_recovers(small_disk: Path) -> None:
    wal = Wal.open(small_disk / "wal", OPTIONS)

    def append() -> int:
        index = wal.last_index + 1
        wal.append([(index, 1, b"%d" % index * 100)])
        return wal.sync()

    for _ in range(50):
        append()
    filler = fill_up(small_disk)
    index_when_full = wal.last_index
    with pytest.raises(Refused):  # noqa: PT012 (how many fit depends on the file system)
        for _ in range(10000):
            append()
    last = wal.last_index
    assert last > index_when_full + 50, "the reserved space took entries although the disk was full"
    with pytest.raises(Refused):
        append()
    assert (wal.last_index, wal.durable_index) == (last, last)
    wal.trim(last - 10)
    filler.unlink()
    append()
    first = wal.first_index
    wal.close()
    wal = Wal.open(small_disk / "wal", OPTIONS)
    assert [entry.payload for entry in wal.read(first, wal.last_index)] == [b"%d" % i * 100 for i in range(first, last + 2)]
    wal.close()


@pytest.mark.needs("namespaces")
def test_a_disk_too_small_for_a_log_is_an_error_and_leaves_no_log(small_disk: Path) -> None:
    with pytest.raises(OSError, match="No space left"):
        Wal.open(small_disk / "wal")
    assert os.listdir(small_disk / "wal") == []
    Wal.open(small_disk / "wal", OPTIONS).close()
