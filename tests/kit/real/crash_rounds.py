"""Rounds of load and kills on a cluster, and the check of what survives."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path

from jepsen.programs import ProgramError
from tests.kit.real.cluster import VOLUME, Cluster, reach_through
from tests.kit.real.crash_model import ObservedEntry, check, read_journal, scan_tree
from tests.kit.real.offline import violations
from tests.kit.real.tcp_proxy import Proxy
from tests.kit.waiting import DEADLINE_S, let_pass, wait_for

THREADS = 5


class Load:
    """The process that works on the mount (crash_load.py)."""

    def __init__(self, mountpoint: Path, home: Path, seed: str) -> None:
        name = seed.replace("/", "-")
        self.folder = mountpoint / name
        self.journals = home / f"journal-{name}"
        self.folder.mkdir()
        self.journals.mkdir()
        command = [sys.executable, "-m", "tests.kit.real.crash_load", self.folder, self.journals, seed, str(THREADS)]
        self.process = subprocess.Popen([str(word) for word in command], stdin=subprocess.DEVNULL)

    def calls(self) -> int:
        """Lines in the journals: about two for each call that returned."""
        return sum(path.read_bytes().count(b"\n") for path in self.journals.iterdir())

    def wait_for_calls(self, more: int) -> None:
        """Wait until the journals have grown by `more` lines, or the load has exited."""
        target = self.calls() + more
        wait_for(lambda: self.calls() >= target or self.process.poll() is not None, f"{more} more calls of the load")

    def failures(self) -> list[str]:
        return [failure for path in self.journals.iterdir() for failure in read_journal(path).failures]

    def verify(self, scans: dict[Path, dict[str, ObservedEntry]], *, lost: bool) -> None:
        """Compare the files with the journals, and store each scanned tree in `scans`. Set `lost` after a crash of
        the client.
        """
        problems = []
        for journal in sorted(self.journals.iterdir()):
            folder = self.folder / journal.name
            tree = scans[folder] = scan_tree(folder)
            problems += check(journal, tree, lost=lost)
        assert not problems, "\n".join(problems)

    def stop(self) -> None:
        """Stop the load gracefully."""
        self.process.terminate()
        self.process.wait(DEADLINE_S)

    def abandon(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait(DEADLINE_S)


class Rounds:
    """Runs loads on a cluster one after another, and remembers the tree that each has left."""

    def __init__(self, cluster: Cluster, proxy: Proxy, seed: int) -> None:
        self._cluster = cluster
        self._proxy = proxy
        reach_through(proxy.port)
        self._url = f"keel://127.0.0.1:{proxy.port}/{VOLUME}"
        self._rng = random.Random(seed)
        self._seed = seed
        self._rounds = 0
        self._scans: dict[Path, dict[str, ObservedEntry]] = {}
        self.kills = 0

    def mount(self) -> None:
        """Mount through the proxy, which can drop answers. Retries while the mount reports that the store is unavailable."""

        def mounted() -> bool:
            try:
                self._cluster.mount("mnt", "-o", "dirsync", url=self._url)
            except ProgramError as refusal:
                if "object store does not work" not in str(refusal):
                    raise
                return False
            return True

        wait_for(mounted, "a mount")

    def run_round(self) -> None:
        """Run one round of load, and verify the files.

        The server is killed a few times, which the load must not notice. Then the load stops cleanly, or its mount is killed.
        """
        self._rounds += 1
        load = Load(self._cluster.mountpoint, self._cluster.home, f"{self._seed}/{self._rounds}")
        try:
            for _ in range(self._rng.choice((1, 1, 2, 3))):
                self._wait(load)
                self._kill_server()
            self._wait(load)
            assert load.process.poll() is None, f"the load noticed a kill of the server: {load.failures()}"
            lost = self._rng.choice((self._stop_cleanly, self._kill_client, self._kill_client, self._kill_both))(load)
            load.verify(self._scans, lost=lost)
        finally:
            load.abandon()

    def _wait(self, load: Load) -> None:
        """Wait for some calls and then for a random delay, so that the kill can hit at any point."""
        load.wait_for_calls(self._rng.choice((20, 100, 300, 700)))
        let_pass(self._rng.uniform(0, 0.03), "the kill falls anywhere")

    def _kill_server(self) -> None:
        self.kills += 1
        self._lose_answers()
        self._cluster.server.kill()
        self._proxy.muted = False
        if self._rng.random() < 0.2:  # kill it again before the client has reconnected
            self._cluster.server.start()
            self._cluster.server.kill()
        self._cluster.server.start()

    def _lose_answers(self) -> None:
        """Usually drop the server's answers for a moment, so that the client resends applied changes after the restart.

        Sometimes also cut the connection, so that the client resends them to the same server process.
        """
        if self._rng.random() < 0.7:
            self._proxy.muted = True
            let_pass(self._rng.uniform(0.002, 0.03), "answers are lost")
            if self._rng.random() < 0.3:
                self._proxy.off()
                self._proxy.muted = False
                self._proxy.on()
                let_pass(self._rng.uniform(0.1, 0.5), "the client asks again")

    def _stop_cleanly(self, load: Load) -> bool:
        load.stop()
        assert not load.failures()
        return False

    def _kill_client(self, load: Load) -> bool:
        self.kills += 1
        self._cluster.kill_mount("mnt")
        load.process.wait(DEADLINE_S)
        self.mount()
        return True

    def _kill_both(self, load: Load) -> bool:
        self.kills += 1
        self._cluster.server.kill()
        self._cluster.kill_mount("mnt")
        load.process.wait(DEADLINE_S)
        self._cluster.server.start()
        self.mount()
        return True

    def finish(self) -> None:
        """Restart everything, and check that no tree has changed since it was verified and that the state is sound."""
        cluster = self._cluster
        cluster.unmount("mnt")
        cluster.server.kill()
        assert violations(cluster.home / "n1") == []
        cluster.server.start()
        cluster.mount("mnt")
        for folder, before in self._scans.items():
            assert scan_tree(folder) == before, folder
        # When the sessions of dead clients expire, the unlinked files that they held open are freed.
        wait_for(lambda: cluster.status()["orphans"] == 0, "the orphans of dead clients to be reaped")
        cluster.unmount("mnt")
        assert cluster.server.stop() == 0
        assert violations(cluster.home / "n1") == []
