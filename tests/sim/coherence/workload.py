"""The programs of jepsen's workload `coherence`, through the Python API. They record a history for jepsen's checker."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import random
import stat
from collections import defaultdict
from operator import attrgetter
from typing import Any

from jepsen.checkers import trees
from jepsen.history import FAIL, OK, Operation
from jepsen.workloads.trees import Program
from keelfs.api.async_volume import AsyncVolume
from tests.sim.coherence.cluster import Cluster
from tests.sim.coherence.hosts import pause
from tests.sim.coherence.mounts import Killed, Mount
from tests.sim.world import Violation

REFUSALS = ("ENOENT", "ENOTDIR", "EEXIST", "ENOTEMPTY", "EISDIR")  # errors that the checker validates
_MARK = "user.mark"
_CHANGES_MAX = 30  # changes in one place
_READ_PROBABILITIES = (0.05, 0.3, 0.9)  # per change; a new directory stays leased until another mount reads it
_PROGRAMS = 6
_PAUSE_S = 0.2


class Place:
    """The files of one program: its own directory or, if `is_shared`, names with its prefix in the root directory."""

    def __init__(self, key: str, *, is_shared: bool) -> None:
        self._key, self._is_shared = key, is_shared

    def path(self, name: str) -> str:
        return f"{self._key}{'.' if self._is_shared else '/'}{name}" if name else self._key

    async def change(self, volume: AsyncVolume, op: str, name: str, *value: Any) -> None:
        path = self.path(name)
        if op in ("create", "put", "write", "append"):
            async with await volume.open(path, {"write": "wb", "append": "ab"}.get(op, "xb"), permissions=0o644) as file:
                if value:
                    await file.write(value[0].encode() * value[1])
            return
        await {
            "mkdir": lambda: volume.mkdir(path, 0o755),
            "unlink": lambda: volume.remove(path),
            "rmdir": lambda: volume.rmdir(path),
            "rename": lambda new: volume.rename(path, self.path(new)),
            "truncate": lambda size: volume.truncate(path, size),
            "mode": lambda mode: volume.chmod(path, mode),
            "touch": lambda time_s: volume.utime(path, (time_s, time_s)),
            "mark": lambda mark: volume.setxattr(path, _MARK, mark.encode()),
        }[op](*value)

    async def read(self, volume: AsyncVolume, names: list[str]) -> list[Any]:
        """Return the sorted names of all files, and a dict with the attributes and contents of those in `names`."""
        entries = {name: await _entry(volume, self.path(name)) for name in names}
        if self._is_shared:
            prefix = f"{self._key}."
            listed = [name.removeprefix(prefix) for name in await volume.listdir() if name.startswith(prefix)]
        else:
            listed = ["", *await volume.listdir(self._key)]
        for name in filter(None, listed[:]):
            if await volume.isdir(self.path(name)):
                listed += [f"{name}/{child}" for child in await volume.listdir(self.path(name))]
        return [sorted(listed), entries]


async def _entry(volume: AsyncVolume, path: str) -> list[Any] | None:
    try:
        attributes = await volume.stat(path)
    except FileNotFoundError:
        return None
    if stat.S_ISDIR(attributes.st_mode):
        return [attributes.st_mode, None, None, []]
    data = await volume.read_bytes(path)
    runs, rest = [], data
    while rest:
        remainder = rest.lstrip(rest[:1])
        runs.append([chr(rest[0]), len(rest) - len(remainder)])
        rest = remainder
    if attributes.st_size != len(data):
        runs.append([f"but a size of {attributes.st_size}", 0])
    mark = (await volume.getxattr(path, _MARK)).decode() if _MARK in await volume.listxattr(path) else None
    return [attributes.st_mode, int(attributes.st_mtime), mark, runs]


class Programs:
    """Programs that each change their own `Place`, mostly through one mount, and read it through the others."""

    def __init__(self, cluster: Cluster) -> None:
        self.history: list[Operation] = []
        self._cluster, self._world = cluster, cluster.world
        self._authors: dict[str, set[Mount]] = {}  # by place
        self._changes: dict[str, list[tuple[Mount, Operation, int]]] = defaultdict(list)  # the arguments of `may_have_lost`

    async def work(self) -> None:
        await asyncio.gather(*(self._work(process) for process in range(_PROGRAMS)))

    def check(self) -> None:
        history = sorted(self.history, key=attrgetter("called"))
        if violations := trees.check(history, coherent=True, is_at_risk=self._cluster.is_at_risk):
            raise Violation(str(violations[0]))
        if errors := [operation for operation in history if operation.kind == FAIL and operation.result not in REFUSALS]:
            raise Violation(f"no error reaches a program: {errors[0]} {errors[0].result}")

    async def _work(self, process: int) -> None:
        rng, numbers = self._world.rng(f"program {process}"), itertools.count()
        while self._cluster.is_working:
            with contextlib.suppress(Killed):
                await self._work_in(f"p{process}-{next(numbers)}", process, rng)

    async def _work_in(self, key: str, process: int, rng: random.Random) -> None:
        mounts = self._cluster.mounts
        program = Program(key, rng)
        home = rng.choice(mounts)
        read_probability = rng.choice(_READ_PROBABILITIES)
        is_shared = rng.random() < 0.3
        place = Place(key, is_shared=is_shared)
        while program.count < _CHANGES_MAX and self._cluster.is_working:
            await pause(rng.choice((0, rng.uniform(0, 2 * _PAUSE_S))))
            mount = home if rng.random() < 0.95 else rng.choice(mounts)
            op, value = program.next() if is_shared or program.tree else ("mkdir", [""])
            program.count += 1
            program.tree = trees.after(program.tree, op, value)[-1]
            authors = self._authors.setdefault(key, set())
            authors.add(mount)
            for author in authors:
                author.may_conflict |= len(authors) > 1
            if not await self._ask(mount, process, op, key, value, place.change, op, *value):
                return
            if rng.random() < read_probability:
                touched = value[: 2 if op == "rename" else 1]
                names = [*reversed(touched), *rng.sample(sorted(program.tree), min(1, len(program.tree)))]
                await self._ask(self._cluster.other_mount(mount, rng), process, trees.LOOK, key, touched, place.read, names)

    async def _ask(self, mount: Mount, process: int, op: str, key: str, value: list[Any], call: Any, *arguments: Any) -> bool:
        """Make a call on `mount`, record it in the history, and return whether it succeeded."""
        called_s = self._world.now
        try:
            kind, result = OK, await mount.call(call, *arguments)
        except Killed:
            self._record_duration(mount, process, key, called_s)
            raise
        except OSError as error:
            kind, result = FAIL, errno.errorcode[error.errno]
            if op == trees.LOOK and result in REFUSALS:
                # The checker skips failed reads, so record this one as a listing with an impossible name.
                kind, result = OK, [[result], {}]
        if (kind == OK or result in REFUSALS) and any(self._cluster.may_have_lost(*change) for change in self._changes[key]):
            self._record_duration(mount, process, key, called_s)
            raise Killed  # durability.py checks what a double failure leaves
        self.history.append(Operation(mount.number, process, op, key, value, result, kind, called_s, self._world.now))
        if kind == OK and op != trees.LOOK:
            self._changes[key].append((mount, self.history[-1], mount.last_change))
        self._world.trace(f"{self.history[-1]} {result if kind == FAIL else ''}")
        self._cluster.counts.update({"operations": 1, "through proxies": int(kind == OK and mount.is_proxied)})
        return kind == OK

    def _record_duration(self, mount: Mount, process: int, key: str, called_s: float) -> None:
        """Record a call whose result cannot be checked. It counts as a failed read, whose duration lets the checker infer
        outages.
        """
        self.history.append(Operation(mount.number, process, trees.LOOK, key, [], "ENOENT", FAIL, called_s, self._world.now))
