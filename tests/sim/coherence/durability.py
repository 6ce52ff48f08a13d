"""Invariant L14: the death of one machine loses no change that has returned, and others wait for about one lease period.

A mount that dies while its leader loses office may lose its newest changes, and that is reported. A mount that survives loses
nothing, however long it was away.
"""

from __future__ import annotations

import asyncio
import contextlib

from jepsen.checkers import trees
from jepsen.history import INFO, OK, Operation
from jepsen.workloads.trees import Program
from keelfs.api.async_volume import AsyncVolume
from keelfs.core import lost_changes
from keelfs.protos.lease_times import LEASE_S
from tests.sim.coherence.cluster import Cluster
from tests.sim.coherence.hosts import pause
from tests.sim.coherence.mounts import Killed, Mount
from tests.sim.coherence.workload import Place
from tests.sim.world import Violation

#: A lease period, and an election if the machine had the leader. A session lasts longer.
WAIT_MAX_S = LEASE_S + 3
_VOLUME = 1
_CHANGES = 30  # in one directory


class Durability:
    """Writes in bursts into directories that no other mount uses while their author lives, so that they stay leased."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._rng = cluster, cluster.world.rng("durability")
        self._authors: dict[str, Mount] = {}  # by directory
        self._history: list[Operation] = []
        self._numbers: dict[int, int] = {}  # by the id of a change that has returned: its mount's `last_change` then
        self._inherited: set[Mount] = set()

    async def work(self) -> None:
        await asyncio.gather(self._inherit_all(), self._write(is_direct=False), self._write(is_direct=True))

    async def _write(self, *, is_direct: bool) -> None:
        while self._cluster.is_working:
            directory = f"durable{len(self._authors)}"
            self._authors[directory] = self._rng.choice((is_direct and self._cluster.direct_mounts) or self._cluster.mounts)
            try:
                await self._fill(directory)
            except Killed:
                self._cluster.counts["interrupted writers"] += 1

    async def _fill(self, directory: str) -> None:
        rng, program = self._rng, Program(directory, self._rng)
        while program.count < _CHANGES and self._cluster.is_working:
            for _ in range(rng.randint(1, 5)):
                op, value = program.next() if program.tree else ("mkdir", [""])
                program.count += 1
                program.tree = trees.after(program.tree, op, value)[-1]
                await self._change(directory, op, value)
            if rng.random() < 0.3:
                await self._change(directory, trees.SYNC, [""])
            await pause(rng.uniform(0, 1))

    async def _change(self, directory: str, op: str, value: list) -> None:
        mount, world = self._authors[directory], self._cluster.world
        kind, called_s = INFO, world.now
        try:
            await (mount.sync() if op == trees.SYNC else mount.call(Place(directory, is_shared=False).change, op, *value))
            kind = OK
        finally:
            self._history.append(change := Operation(mount.number, 0, op, directory, value, None, kind, called_s, world.now))
            world.trace(str(change))
        self._numbers[id(change)] = mount.last_change
        self._cluster.last_writers["files"] = mount

    async def _inherit_all(self) -> None:
        """Change the newest directory of each mount that dies."""
        heirs = []
        while self._cluster.is_working:
            await pause(0.1)
            for author, directory in {author: directory for directory, author in self._authors.items()}.items():
                if author.host.is_dead and author not in self._inherited:
                    self._inherited.add(author)
                    heirs.append(asyncio.ensure_future(self._inherit(author, directory)))
                    heirs[-1].add_done_callback(asyncio.Task.result)
        await asyncio.gather(*heirs)

    async def _inherit(self, author: Mount, directory: str) -> None:
        cluster = self._cluster
        heir = self._rng.choice([mount for mount in cluster.mounts if mount.attaching.done()] or cluster.mounts)
        with contextlib.suppress(Killed, FileNotFoundError):
            await heir.call(AsyncVolume.utime, directory, (1, 1))
        if cluster.is_single_failure(author.died_s, author.died_s + WAIT_MAX_S):
            cluster.counts["inherited directories"] += 1
            if (waited_s := cluster.world.now - author.died_s) > WAIT_MAX_S:
                raise Violation(
                    f"L14: others wait for one lease period at most: client {heir.number} has waited {waited_s:.1f} s "
                    f"for {directory} of client {author.number}"
                )

    async def check(self) -> None:
        """Read every directory through another mount, once the cluster has settled."""
        for directory, author in self._authors.items():
            reader = self._cluster.other_mount(author, self._rng)
            contents, now = await reader.call(_read_tree, directory), self._cluster.world.now
            history = [change for change in self._history if change.key == directory]
            history.append(Operation(reader.number, 0, trees.LOOK, directory, [], contents, OK, now, now))
            if violations := trees.check(history, coherent=False, is_at_risk=self._may_be_lost):
                raise Violation(f"L14: {violations[0]}")
            if trees.check(history, coherent=False):
                self._cluster.counts["reported losses"] += 1
                await self._require_report(author, reader, directory, contents[0])
            elif self._cluster.is_single_failure(author.died_s, author.died_s) and self._recorded(author):
                raise Violation(f"L14: a single failure leaves no claim: client {author.number} is reported as lost")

    def _may_be_lost(self, change: Operation) -> bool:
        return self._cluster.may_have_lost(self._authors[change.key], change, self._numbers[id(change)])

    def _recorded(self, mount: Mount) -> list[int]:
        """Return the directories that are recorded as lacking changes of this mount."""
        store = next(node for node in self._cluster.nodes if node.leads).server.store
        return list(lost_changes.directories(store, _VOLUME, mount.session)) if mount.attaching.done() else []

    async def _require_report(self, author: Mount, reader: Mount, directory: str, names: list[str]) -> None:
        paths = [f"{directory}/{name}" for name in names] or ["/"]
        inodes = {(await reader.call(AsyncVolume.stat, path)).st_ino for path in paths}
        if inodes.isdisjoint(self._recorded(author)):
            raise Violation(f"L14: a loss is reported: no record names {directory} of client {author.number}")


async def _read_tree(volume: AsyncVolume, directory: str) -> list:
    if not await volume.exists(directory):
        return [[], {}]
    place = Place(directory, is_shared=False)
    names, _ = await place.read(volume, [])
    return await place.read(volume, names)
