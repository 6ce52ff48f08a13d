"""The programs of jepsen's workload `coherence`, through the Python API. They record a history for jepsen's checker."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import random
import stat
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

REFUSALS = ("ENOENT", "ENOTDIR", "EEXIST", "ENOTEMPTY", "EISDIR")  # the checker judges these
_MARK = "user.mark"
_LONGEST = 30  # changes in one place
_LOOKS = (0.05, 0.3, 0.9)  # after so many of the changes; a new directory stays leased until somebody looks
_PROGRAMS = 6
_PAUSE_S = 0.2


class Place:
    """A directory of one program, or its names in the root."""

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
            "touch": lambda at: volume.utime(path, (at, at)),
            "mark": lambda mark: volume.setxattr(path, _MARK, mark.encode()),
        }[op](*value)

    async def look(self, volume: AsyncVolume, names: list[str]) -> list[Any]:
        found = {name: await _entry(volume, self.path(name)) for name in names}
        if self._is_shared:
            prefix = f"{self._key}."
            listed = [name.removeprefix(prefix) for name in await volume.listdir() if name.startswith(prefix)]
        else:
            listed = ["", *await volume.listdir(self._key)]
        for name in filter(None, listed[:]):
            if await volume.isdir(self.path(name)):
                listed += [f"{name}/{below}" for below in await volume.listdir(self.path(name))]
        return [sorted(listed), found]


async def _entry(volume: AsyncVolume, path: str) -> list[Any] | None:
    try:
        about = await volume.stat(path)
    except FileNotFoundError:
        return None
    if stat.S_ISDIR(about.st_mode):
        return [about.st_mode, None, None, []]
    data = await volume.read_bytes(path)
    runs, rest = [], data
    while rest:
        first, before, rest = chr(rest[0]), len(rest), rest.lstrip(rest[:1])
        runs.append([first, before - len(rest)])
    if about.st_size != len(data):
        runs.append([f"but a size of {about.st_size}", 0])
    mark = (await volume.getxattr(path, _MARK)).decode() if _MARK in await volume.listxattr(path) else None
    return [about.st_mode, int(about.st_mtime), mark, runs]


class Programs:
    """Each changes its own place, mostly through one mount, and looks at it through the others."""

    def __init__(self, cluster: Cluster) -> None:
        self.history: list[Operation] = []
        self._cluster, self._world = cluster, cluster.world
        self._authors: dict[str, set[Mount]] = {}  # by place

    async def work(self) -> None:
        await asyncio.gather(*(self._work(process) for process in range(_PROGRAMS)))

    def check(self) -> None:
        history = sorted(self.history, key=attrgetter("called"))
        if violations := trees.check(history, coherent=True):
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
        program, home, looks, is_shared = Program(key, rng), rng.choice(mounts), rng.choice(_LOOKS), rng.random() < 0.3
        place = Place(key, is_shared=is_shared)
        while program.count < _LONGEST and self._cluster.is_working:
            await pause(rng.choice((0, rng.uniform(0, 2 * _PAUSE_S))))
            mount = home if rng.random() < 0.95 else rng.choice(mounts)
            op, value = program.next() if is_shared or program.tree else ("mkdir", [""])
            program.count, program.tree = program.count + 1, trees.after(program.tree, op, value)[-1]
            (authors := self._authors.setdefault(key, set())).add(mount)
            for author in authors:
                author.may_conflict |= len(authors) > 1
            if not await self._ask(mount, process, op, key, value, place.change, op, *value):
                return
            if rng.random() < looks:
                touched = value[: 2 if op == "rename" else 1]
                names = [*reversed(touched), *rng.sample(sorted(program.tree), min(1, len(program.tree)))]
                await self._ask(self._cluster.other_mount(mount, rng), process, trees.LOOK, key, touched, place.look, names)

    async def _ask(self, mount: Mount, process: int, op: str, key: str, value: list[Any], call: Any, *arguments: Any) -> bool:
        called_s = self._world.now
        try:
            kind, result = OK, await mount.call(call, *arguments)
        except Killed:
            self._note_wait(mount, process, key, called_s)
            raise
        except OSError as error:
            kind, result = FAIL, errno.errorcode[error.errno]
            if op == trees.LOOK and result in REFUSALS:  # the checker skips a look that fails, so it shows an impossible name
                kind, result = OK, [[result], {}]
        if (kind == OK or result in REFUSALS) and any(author.host.is_dead for author in self._authors.get(key, ())):
            self._note_wait(mount, process, key, called_s)
            raise Killed  # its unsynced changes may be lost; durability.py checks what is left
        self.history.append(Operation(mount.number, process, op, key, value, result, kind, called_s, self._world.now))
        self._world.trace(f"{self.history[-1]} {result if kind == FAIL else ''}")
        self._cluster.counts.update({"operations": 1, "through proxies": int(kind == OK and mount.is_proxied)})
        return kind == OK

    def _note_wait(self, mount: Mount, process: int, key: str, called_s: float) -> None:
        """Record a call that cannot be judged as a failed look. The checker still needs its duration, to infer outages."""
        self.history.append(Operation(mount.number, process, trees.LOOK, key, [], "ENOENT", FAIL, called_s, self._world.now))
