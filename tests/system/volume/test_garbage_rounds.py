"""Compaction and garbage collection beside a load while server and client are killed: never a live object deleted, and in the
end nothing left that nobody needs. `--older-than 0s` takes away the margin that users have; what is safe must be safe without
it.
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
    """Runs the two commands in turn, whatever happens to the cluster, until the context ends."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._work)
        self.done = {"compact": 0, "gc": 0}
        self.wrong: list[str] = []
        self.copied_bytes = 0
        self.removed = 0

    def _work(self) -> None:
        while not self._stop.wait(1.0):
            compacted = self._run("compact", self._cluster.url)
            self.copied_bytes += compacted.get("copied_bytes", 0)
            found = self._run("gc", self._cluster.url, "--delete", "--older-than", "0s")
            self.removed += found.get("removed", {}).get("objects", 0)

    def _run(self, verb: str, *arguments: str) -> dict[str, Any]:
        """Its answer; none while the server is away."""
        try:
            ended = self._cluster.keelfs(verb, *arguments, "--json", check=False)
        except Exception as error:
            self.wrong.append(f"{verb}: {error!r}")
            return {}
        if "bug in KeelFS" in ended.stderr or "Traceback" in ended.stderr:
            self.wrong.append(f"{verb}: {ended.stderr}")
        if ended.returncode:
            return {}
        self.done[verb] += 1
        answer: dict[str, Any] = json.loads(ended.stdout)
        return answer

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        self._stop.set()
        self._thread.join()


@contextmanager
def unsteady(proxy: Proxy, seed: int) -> Iterator[None]:
    """The store is away now and then, for less than a reader waits."""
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


def crash(home: Path, budget: Budget, store: Store | None = None, trouble: AbstractContextManager[None] | None = None) -> None:
    on = {"store": store.url, "env": store.env} if store is not None else {}
    with Cluster(home, **on) as cluster, Proxy(int(cluster.address.rpartition(":")[2])) as proxy:
        cluster.start("--block-size", "64KiB", "--inline", "100")
        rounds = Rounds(cluster, proxy, budget.seed)
        rounds.mount()
        with Janitor(cluster) as janitor, trouble or nullcontext():
            end_s = time.monotonic() + budget.seconds
            while rounds.kills < 2 or time.monotonic() < end_s or not (janitor.copied_bytes and janitor.done["gc"]):
                rounds.life()
                assert janitor.wrong == []
        assert janitor.wrong == []
        _settle(cluster)
        rounds.finish()  # every file is read again, cold, and compared with what it was


def _settle(cluster: Cluster) -> None:
    """The sessions of killed clients end, then one collection finds all that they left; after it there is nothing."""
    wait_for(lambda: len(cluster.status()["sessions"]) == 1, "the sessions of dead clients to end")
    _gc(cluster, "--delete")
    wait_for(lambda: not cluster.status()["slices_pending_deletion"], "the delete queue to be empty")
    found = _gc(cluster)
    assert [found[kind]["objects"] for kind in ("leaked", "queued", "unknown", "young")] == [0, 0, 0, 0], found


def _gc(cluster: Cluster, *options: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(cluster.keelfs("gc", cluster.url, "--json", "--older-than", "0s", *options).stdout)
    return found


def test_nothing_alive_is_deleted_and_nothing_is_left(home: Path, budget: Budget) -> None:
    crash(home, budget)


def test_nothing_alive_is_deleted_while_the_store_comes_and_goes(home: Path, moto: int, budget: Budget) -> None:
    with Proxy(moto) as proxy, closing(Bucket(moto, proxy.port)) as store:
        crash(home, budget, store, unsteady(proxy, budget.seed))
