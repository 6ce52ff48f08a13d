"""`keelfs mirror wait` with real servers. It succeeds only if the mirror can do without its source and the source's store."""

from __future__ import annotations

import itertools
import random
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest

from keelfs import Volume
from keelfs.admin.mirror import catching_up
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.release_sites import Site
from tests.kit.real.releases import FIRST, ROOT, running, unpack
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full

DATA = random.Random(1).randbytes(300_000)
#: For 0.5.0: gets an exclusive lease, and then writes a file for each line of its input. It writes back only when it is asked.
LEASEHOLDER = """
import sys, keelfs
from keelfs.client.lease import batcher, bulk_work, held_directories
batcher.AGE_MAX_S = batcher.GROW_S = batcher.WRITE_BACK_S = bulk_work.PAUSE_S = held_directories.IDLE_S = 3600
with keelfs.Volume(sys.argv[1], leases=True) as files:
    files.mkdir("job")
    for number in range(200):
        files.write_bytes(f"job/early{number}", b"small")
    for line in sys.stdin:
        files.write_bytes(line.strip(), b"small")
        print(flush=True)
"""


def gives_up(site: Cluster, code: int, reason: str, *options: str) -> None:
    process = keelfs("mirror", "wait", site.address, "--timeout", "1s", *options, check=False)
    error = " ".join(line for line in process.stderr.splitlines() if not line.startswith("waiting: "))
    assert (process.returncode, reason in " ".join(error.split())) == (code, True), process.stderr


def with_store(source: Cluster, name: str) -> Cluster:
    return source.mirror(name, "--store", f"file://{source.home}/{name}.store")


def read_at(mirror: Cluster, path: str, volume: str = "test") -> bytes:
    with Volume(mirror.url_of(volume), cache_size=0, consistency="local") as files:
        return files.read_bytes(path)


def test_it_waits_for_all_groups_through_a_chain_while_the_source_stays_busy(home: Path) -> None:
    with Cluster(home, groups=2) as source, ExitStack() as stack:
        source.start()
        source.keelfs("format", source.url_of("second"), "--store", source.store, "--group", 2)
        middle = stack.enter_context(source.mirror("middle"))
        middle.server.start()
        keelfs("mirror", "wait", middle.address)  # it has no store of its own
        last = stack.enter_context(with_store(middle, "last"))
        done = threading.Event()
        with Volume(source.url_of("second"), leases=True) as files:

            def write_on() -> None:
                while not done.wait(0.05):
                    files.write_bytes("busy", DATA[:70_000])

            (writer := threading.Thread(target=write_on)).start()
            try:
                files.write_bytes("file", DATA)
                last.server.start()
                keelfs("mirror", "wait", last.address, "--timeout", "2min")
            finally:
                done.set()
                writer.join()
        source.server.kill()
        (home / "objects").rename(home / "lost")
        assert read_at(last, "file", "second") == DATA


def test_it_covers_a_change_that_is_only_in_the_journal_of_a_mount(home: Path) -> None:
    with Cluster(home) as source:
        source.start()
        with source.mirror("west") as mirror, Volume(source.url, leases=True) as files:
            clients = itertools.chain([mirror.admin()], iter(mirror.admin, None))  # the first one is older than the server
            mirror.server.start()
            files.mkdir("job")
            for number in range(100):  # enough for an exclusive lease
                files.write_bytes(f"job/{number}", b"small")
            with Volume(mirror.url, consistency="local") as copy:
                for number in range(100, 105):
                    files.write_bytes(f"job/{number}", b"small")
                    catching_up.wait(clients.__next__, 60, asks_source=True)
                    assert copy.read_bytes(f"job/{number}") == b"small"


def test_it_covers_the_journals_at_a_source_that_runs_0_5(home: Path) -> None:
    (old := home / "release").mkdir()
    unpack(FIRST, old)
    with Site(home, 2) as source:  # several nodes have TLS, so the mirror has only its own role
        source.create(old)
        with source.create_mirror() as mirror:
            mirror.install(ROOT)
            mirror.server.start()
            words, env = [sys.executable, "-c", LEASEHOLDER, source.url], source.env | running(old)
            with (
                subprocess.Popen(words, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as writer,
                Volume(mirror.url, consistency="local") as copy,
            ):
                for number in range(3):
                    print(f"job/{number}", file=writer.stdin, flush=True)
                    assert writer.stdout is not None
                    assert writer.stdout.readline()
                    catching_up.wait(mirror.admin, 60, asks_source=True)
                    assert copy.read_bytes(f"job/{number}") == b"small"


def test_it_says_why_it_gives_up(home: Path) -> None:
    with Cluster(home) as source:
        source.start()
        gives_up(source, 2, "not a mirror")
        with with_store(source, "west") as mirror:
            gives_up(mirror, 11, "has not caught up in 1 s")
            mirror.server.start()
            with Volume(source.url) as files:
                files.write_bytes("file", DATA)
            keelfs("mirror", "wait", mirror.address, "--timeout", "2min")

            source.server.send_signal(signal.SIGSTOP)
            gives_up(mirror, 3, "did not answer in time")
            source.server.kill()
            gives_up(mirror, 3, "no server listens there")
            keelfs("mirror", "wait", mirror.address, "--received", "--timeout", "1min")
            (home / "objects").rename(home / "lost")
            assert read_at(mirror, "file") == DATA
            (home / "lost").rename(home / "objects")

            source.server.start()
            keelfs("mirror", "wait", mirror.address, "--timeout", "2min")
            mirror.server.stop()
            before = set((home / "objects/test/chunks").rglob("*_*"))
            with Volume(source.url) as files:
                files.write_bytes("lost", DATA[::-1])
            (block,) = set((home / "objects/test/chunks").rglob("*_*")) - before
            block.unlink()
            mirror.server.start()
            with mirror.admin() as client:
                wait_for(lambda: client.mirror_status().data_incomplete, "the mirror to miss the block")
            for options in ((), ("--received",)):
                gives_up(mirror, 3, "missing or damaged in the source's store", *options)
