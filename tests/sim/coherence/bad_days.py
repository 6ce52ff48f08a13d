"""Persistent faults of a leader, and of the network path from a client to it.

To run a scenario: python -m tests.sim.coherence.bad_days SCENARIO ARGUMENT
"""

from __future__ import annotations

from tests.sim.coherence import clocks  # isort: skip

clocks.install()

# ruff: noqa: E402
import asyncio
import contextlib
import errno
import gc
import itertools
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from keelfs.api.async_volume import AsyncVolume
from keelfs.metaserver.background import space
from keelfs.metaserver.errors import AdminError
from tests.sim.coherence.cluster import Cluster, Node, make_process_deterministic
from tests.sim.coherence.hosts import Host, pause
from tests.sim.coherence.mounts import Mount
from tests.sim.world import World

Condition = Callable[[], bool]

# --- faults of a node, which last while `is_sick()` ---


def slow_log(node: Node, is_sick: Condition, seconds: float = 0.4) -> None:
    syncer, run = node.raft._syncer, node.raft._syncer.run

    def run_slowly(sync, size, synced, *, idle) -> None:
        if not is_sick():
            run(sync, size, synced, idle=idle)
            return
        syncer.busy = syncer.in_thread = True
        node.host.call_later(seconds, lambda: syncer._end(synced, syncer._measure(sync)[0], seconds))

    syncer.run = run_slowly


def hung_log(node: Node, is_sick: Condition) -> None:
    slow_log(node, is_sick, 1000)


def hung_checkpoints(node: Node, is_sick: Condition) -> None:
    checkpoint = node.server._checkpointer._checkpoint

    async def hang() -> None:
        await pause(1000 * is_sick())
        await checkpoint()

    node.server._checkpointer._checkpoint = hang


def slow_reads(node: Node, is_sick: Condition, seconds: float = 0.5) -> None:
    apply, cached = node.server._applier.apply, set()

    def apply_slowly(index, *rest):
        if index in cached or not is_sick():
            return apply(index, *rest)
        cached.add(index)
        return node.host.create_task(pause(seconds))

    node.server._applier.apply = apply_slowly


def hung_reads(node: Node, is_sick: Condition) -> None:
    slow_reads(node, is_sick, 1000)


def full_disk(node: Node, is_sick: Condition) -> None:
    room_bytes = space.room_bytes
    space.room_bytes = lambda resources: 0 if resources is node.server.resources and is_sick() else room_bytes(resources)


def starved(node: Node, is_sick: Condition) -> None:
    def alternate(freezes: bool) -> None:
        node.host.freeze(freezes and is_sick())
        node.host.world.after(0.3 if freezes else 0.02, lambda: alternate(not freezes))

    alternate(True)


def busy(node: Node, is_sick: Condition) -> None:
    """Stall the node like `starved`, but count the lost time as its own CPU time."""
    starved(node, is_sick)
    process_time = time.process_time
    time.process_time = lambda: time.monotonic() if asyncio._get_running_loop() is node.host else process_time()


def slow_links(node: Node, is_sick: Condition) -> None:
    node.host.network.delays_s |= {(node.name, other): 0.5 for other in ("n1", "n2", "n3")}


def deaf(node: Node, is_sick: Condition) -> None:
    node.host.network.cuts |= {(other, node.name) for other in ("n1", "n2", "n3")}


def mute(node: Node, is_sick: Condition) -> None:
    node.host.network.cuts |= {(node.name, other) for other in ("n1", "n2", "n3")}


# --- scenarios ---


class Day:
    """Three nodes, of which n1 leads, and a mount that keeps making directories."""

    def __init__(self, world: World, home: Path) -> None:
        self.world, self.cluster = world, Cluster(world, home, nodes=3, mounts=0)
        self.nodes, self.mkdir_count = self.cluster.nodes, 0
        self.mount = self._mount("client", "auto")
        self.cluster.programs.create_task(self._work())
        self._wait(2)

    def _mount(self, address: str, preferred: str) -> Mount:
        return Mount(Host(self.cluster.network, address), 0, "keel://n1,n2,n3/vol", preferred)

    async def _work(self) -> None:
        for number in itertools.count():
            with contextlib.suppress(OSError):  # a full disk
                await self.mount.call(AsyncVolume.mkdir, f"/{number}")
                await self.mount.call(AsyncVolume.run, lambda client: client.files.syncfs())
                self.mkdir_count += 1
            await pause(0.2)

    def _wait(self, seconds: float) -> int:
        """Let `seconds` pass, and return the number of elections during that time."""
        term = max(node.raft._node.term for node in self.nodes)
        self.world.run_until(self.world.now + seconds)
        return max(node.raft._node.term for node in self.nodes) - term

    @property
    def _leader(self) -> Node:
        return max((node for node in self.nodes if node.leads), key=lambda node: node.raft.status().term)

    def _require_service(self) -> None:
        count_before = self.mkdir_count
        self._wait(3)
        assert self.mkdir_count - count_before >= 10, self.mkdir_count - count_before
        assert self.mount.expiries == 0

    def sick_leader(self, fault: str) -> None:
        """Require that exactly one election replaces a leader that has this fault, and that the mount then works."""
        globals()[fault](self.nodes[0], lambda: True)
        assert (elections := self._wait(30)) == 1, elections
        assert [member.name for member in self._members() if member.unfit] == ["n1"]
        self.cluster.complete(self.nodes[0].host.create_task(self._require_refusal()), "an admin call")
        self._require_service()

    async def _require_refusal(self) -> None:
        """Require that n1 refuses admin calls that need the leader, even if its fault keeps it from noticing its successor."""
        with contextlib.suppress(AdminError):
            self.nodes[0].server.admin._leader_state()
            raise AssertionError("n1 still takes the leader's calls")

    def _members(self):
        async def ask():  # runs on the node's host, to use its clock
            return self._leader.server.admin.members().members

        return self.cluster.complete(self._leader.host.create_task(ask()), "asking for the members")

    def all_sick(self, fault: str) -> None:
        """Require that no election happens if all nodes have the same fault."""
        for node in self.nodes:
            globals()[fault](node, lambda: True)
        assert (elections := self._wait(60)) == 0, elections

    def leader_stays(self, faults: str) -> None:
        """Require that no election happens. `faults` is a comma-separated list with the faults of n1, n2 and so on."""
        for node, fault in zip(self.nodes, faults.split(","), strict=False):
            globals()[fault](node, lambda: True)
        assert (elections := self._wait(40)) == 0, elections

    def short_spells(self, fault: str) -> None:
        """Require that a fault that lasts for only 6 s in every 20 s causes no election."""
        globals()[fault](self.nodes[0], lambda: self.world.now % 20 < 6)
        assert (elections := self._wait(60)) == 0, elections

    def whoever_leads(self, fault: str) -> None:
        """Require that the handovers stop if the fault always affects the current leader."""
        for node in self.nodes:
            globals()[fault](node, lambda node=node: node.leads)
        assert (elections := self._wait(150)) <= 5, elections
        assert (elections := self._wait(200)) == 0, elections

    def not_elected_again(self, fault: str) -> None:
        """Require that a node that has handed over is not elected again while its fault lasts."""
        self.sick_leader(fault)
        for _ in range(6):
            (leader := self._leader).kill()
            self._wait(6)
            assert self._leader.name != "n1"
            leader.start()
            self._wait(16)

    def repaired(self, fault: str) -> None:
        """Require that a node can stay the leader again once its fault has ended."""
        until_s = self.world.now + 35
        globals()[fault](self.nodes[0], lambda: self.world.now < until_s)
        assert self._wait(35) == 1
        self.cluster.complete(self._leader.host.create_task(self._leader.raft.transfer("n1")), "a transfer")
        assert self._wait(20) == 0

    def client_cut_off(self, fault: str) -> None:
        """One mount loses the leader in the middle of its session, and one has never reached it."""
        network, mounts = self.cluster.network, [self.mount, self._mount("late", "leader")]
        for host in [mount.host for mount in mounts]:
            if fault == "refused":
                host.create_connection = _refusing(host.create_connection)
                host.reset_connections()
            else:
                network.cuts.add((host.address, "n1") if fault == "requests" else ("n1", host.address))
        assert self._wait(20) == 0
        self._require_service()
        self.cluster.run(mounts[1].call(AsyncVolume.mkdir, "/late"), "a change")
        assert all(mount.is_proxied for mount in mounts)
        network.cuts.clear()
        for mount in mounts:
            vars(mount.host).pop("create_connection", None)
        assert self.world.run_while(lambda: any(mount.is_proxied for mount in mounts), 60)
        self._wait(5)
        self._require_service()

    def leader_dies(self, fault: str) -> None:
        if fault == "killed":
            self.nodes[0].kill()
        else:
            self.nodes[0].host.freeze(True)
        self._wait(10)
        self._require_service()
        assert not self.mount.is_proxied


def _refusing(connect):
    async def refuse_n1(factory, host, port, ssl=None):
        if host == "n1":
            raise ConnectionRefusedError(errno.ECONNREFUSED, "refused")
        return await connect(factory, host, port)

    return refuse_n1


if __name__ == "__main__":
    gc.disable()
    make_process_deterministic(simulated := World(1))
    with tempfile.TemporaryDirectory(prefix="keelfs-sim-") as directory:
        getattr(Day(simulated, Path(directory)), sys.argv[1])(sys.argv[2])
    os._exit(0)  # the simulated processes have no clean shutdown
