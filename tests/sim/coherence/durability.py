"""A mount that dies loses only its newest, unsynced changes. One that survives loses nothing, however long it was away."""

from __future__ import annotations

from jepsen.checkers import trees
from jepsen.history import INFO, OK, Operation
from jepsen.workloads.trees import Program
from keelfs.api.async_volume import AsyncVolume
from tests.sim.coherence.cluster import Cluster
from tests.sim.coherence.hosts import pause
from tests.sim.coherence.mounts import Killed, Mount
from tests.sim.coherence.workload import Place
from tests.sim.world import Violation

_CHANGES = 30  # in one directory


class Durability:
    """Writes in bursts into directories that no other mount reads until the end of the run, so that they stay leased."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._rng = cluster, cluster.world.rng("durability")
        self._authors: dict[str, Mount] = {}  # by directory
        self._history: list[Operation] = []

    async def work(self) -> None:
        while self._cluster.is_working:
            directory = f"durable{len(self._authors)}"
            self._authors[directory] = self._rng.choice(self._cluster.mounts)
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
            if rng.random() < 0.5:
                await self._change(directory, trees.SYNC, [""])
            self._cluster.last_writer = self._authors[directory]
            await pause(rng.uniform(0, 1))

    async def _change(self, directory: str, op: str, value: list) -> None:
        mount, world = self._authors[directory], self._cluster.world
        kind, called_s = INFO, world.now
        try:
            await (mount.sync() if op == trees.SYNC else mount.call(Place(directory, is_shared=False).change, op, *value))
            kind = OK
        finally:
            self._history.append(Operation(mount.number, 0, op, directory, value, None, kind, called_s, world.now))
            world.trace(str(self._history[-1]))

    async def check(self) -> None:
        """Read every directory through another mount, once the cluster has settled."""
        for directory, author in self._authors.items():
            if not author.host.is_dead:
                await self._change(directory, trees.SYNC, [""])
            reader = self._cluster.other_mount(author, self._rng)
            contents, now = await reader.call(_read_tree, directory), self._cluster.world.now
            self._history.append(Operation(reader.number, 0, trees.LOOK, directory, [], contents, OK, now, now))
        if violations := trees.check(self._history, coherent=False):
            raise Violation(str(violations[0]))


async def _read_tree(volume: AsyncVolume, directory: str) -> list:
    if not await volume.exists(directory):
        return [[], {}]
    place = Place(directory, is_shared=False)
    names, _ = await place.read(volume, [])
    return await place.read(volume, names)
