"""Compaction and garbage collection under load, while the server and the client are killed.

Live objects must survive, and all garbage must be gone at the end. `--older-than 0s` removes the safety margin that users
have, because correctness must not depend on it.
"""

from __future__ import annotations

import json
import random
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import pytest

from tests.kit.budget import Budget
from tests.kit.real.cluster import Cluster
from tests.kit.real.crash_rounds import Rounds
from tests.kit.real.tcp_proxy import Proxy
from tests.kit.stores.object_servers import Bucket, Store
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


class Janitor:
    """Runs `keelfs compact` and `keelfs gc` in turn until the context exits, whatever happens to the cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._work)
        self.successes = {"compact": 0, "gc": 0}
        self.errors: list[str] = []
        self.copied_bytes = 0
        self.removed = 0

    def _work(self) -> None:
        while not self._stop.wait(1.0):
            compacted = self._run("compact", self._cluster.url)
            self.copied_bytes += compacted.get("copied_bytes", 0)
            report = self._run("gc", self._cluster.url, "--delete", "--older-than", "0s")
            self.removed += report.get("removed", {}).get("objects", 0)

    def _run(self, verb: str, *arguments: str) -> dict[str, Any]:
        """Run a command and return its JSON output, or an empty dict if it fails, as it does while the server is down."""
        try:
            process = self._cluster.keelfs(verb, *arguments, "--json", check=False)
        except Exception as error:
            self.errors.append(f"{verb}: {error!r}")
            return {}
        if "bug in KeelFS" in process.stderr or "Traceback" in process.stderr:
            self.errors.append(f"{verb}: {process.stderr}")
        if process.returncode:
            return {}
        self.successes[verb] += 1
        answer: dict[str, Any] = json.loads(process.stdout)
        return answer

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        self._stop.set()
        self._thread.join()


@contextmanager
def random_outages(proxy: Proxy, seed: int) -> Iterator[None]:
    """Make the store unreachable at random times, each time for less than a reader's timeout."""
    rng, stop = random.Random(seed), threading.Event()

    def work() -> None:
        while not stop.wait(rng.uniform(0.5, 5)):
            proxy.off()
            stop.wait(rng.uniform(0.1, 4))
            proxy.on()

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def run_crash_rounds(
    home: Path, budget: Budget, store: Store | None = None, outages: AbstractContextManager[None] | None = None
) -> None:
    store_options = {"store": store.url, "env": store.env} if store is not None else {}
    with Cluster(home, **store_options) as cluster, Proxy(int(cluster.address.rpartition(":")[2])) as proxy:
        cluster.start("--block-size", "64KiB", "--inline", "100")
        rounds = Rounds(cluster, proxy, budget.seed)
        rounds.mount()
        with Janitor(cluster) as janitor, outages or nullcontext():
            end_s = time.monotonic() + budget.seconds
            while rounds.kills < 2 or time.monotonic() < end_s or not (janitor.copied_bytes and janitor.successes["gc"]):
                rounds.run_round()
                assert janitor.errors == []
        assert janitor.errors == []
        _settle(cluster)
        rounds.finish()  # rereads every file with cold caches, and checks its contents


def _settle(cluster: Cluster) -> None:
    """Wait for the sessions of killed clients to expire, and check that one gc run removes all their garbage."""
    wait_for(lambda: len(cluster.status()["sessions"]) == 1, "the sessions of dead clients to end")
    _gc(cluster, "--delete")
    wait_for(lambda: not cluster.status()["slices_pending_deletion"], "the delete queue to be empty")
    report = _gc(cluster)
    assert [report[kind]["objects"] for kind in ("leaked", "queued", "unknown", "young")] == [0, 0, 0, 0], report


def _gc(cluster: Cluster, *options: str) -> dict[str, Any]:
    report: dict[str, Any] = json.loads(cluster.keelfs("gc", cluster.url, "--json", "--older-than", "0s", *options).stdout)
    return report


def test_gc_during_crashes_deletes_all_garbage_and_no_live_object(home: Path, budget: Budget) -> None:
    run_crash_rounds(home, budget)


def test_gc_deletes_no_live_object_during_store_outages(home: Path, moto: int, budget: Budget) -> None:
    with Proxy(moto) as proxy, closing(Bucket(moto, proxy.port)) as store:
        run_crash_rounds(home, budget, store, random_outages(proxy, budget.seed))
