"""Once a change of an access or default ACL has returned, other mounts show it, enforce it, and pass it on to new files."""

from __future__ import annotations

import contextlib
import itertools
from random import Random
from typing import NamedTuple

from jepsen.checkers.trees import SILENT_S
from keelfs.api.async_volume import AsyncVolume
from tests.sim.coherence.cluster import Cluster
from tests.sim.coherence.hosts import pause
from tests.sim.coherence.mounts import Killed, Mount
from tests.sim.world import Violation

_USER = 1000  # also the ID of its group
_CHANGES = 12  # in one directory


class Acl(NamedTuple):
    """An ACL that names the user or its group (`kind`), and gives others nothing. Without `kind`, there is no ACL."""

    kind: str = ""
    rights: str = "---"
    mask: str = "---"

    @staticmethod
    def draw(rng: Random) -> Acl:
        if rng.random() < 0.3:
            return Acl()
        return Acl(rng.choice(("user", "group")), rng.choice(("---", "r--", "rw-")), rng.choice(("r--", "rw-", "rw-")))

    def text(self, *, default: bool = False) -> str:
        if not self.kind:
            return "" if default else "user::rw-,group::---,other::---"
        named = f"{self.kind}:{_USER}:{self.rights}"
        middle = f"{named},group::---" if self.kind == "user" else f"group::---,{named}"
        return f"user::rw-,{middle},mask::{self.mask},other::---"

    @property
    def effective_rights(self) -> str:
        return "".join(right for right in "rw" if right in self.rights and right in self.mask)


class Acls:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._world, self._rng = cluster, cluster.world, cluster.world.rng("acls")

    async def work(self) -> None:
        numbers = itertools.count()
        while self._cluster.is_working:
            with contextlib.suppress(Killed):
                await self._work_in(f"acl{next(numbers)}")

    async def _work_in(self, directory: str) -> None:
        cluster, rng = self._cluster, self._rng
        author = rng.choice(cluster.mounts)
        reader = cluster.other_mount(author, rng)  # rarely changes, so that it has the old ACL cached
        await author.call(_prepare, directory)
        await author.sync()
        for number in range(_CHANGES):
            await pause(rng.uniform(0, 0.4))
            if not cluster.is_working:
                return
            acl, is_default, is_synced = Acl.draw(rng), rng.random() < 0.4, rng.random() < 0.5
            path, called_s = directory if is_default else f"{directory}/file", self._world.now
            self._world.trace(f"client {author.number} sets {acl} on {path}")
            await author.call(_set_acl, path, acl, is_default)
            if is_synced:
                await author.sync()
            try:
                if is_default:
                    await _check_default(reader, directory, f"{directory}/new{number}", acl)
                else:
                    await _check_access(reader, path, acl)
            except Violation:
                # Unsynced changes are lost if a leaseholder dies, and arrive late if it is unreachable until its lease expires.
                if is_synced or not (author.host.is_dead or self._world.now - called_s > SILENT_S):
                    raise
                return
            cluster.counts["default ACLs" if is_default else "access ACLs"] += 1
            if rng.random() < 0.2:
                await author.sync()
                author, reader = reader, cluster.other_mount(reader, rng)


async def _check_access(reader: Mount, path: str, acl: Acl) -> None:
    rights = await reader.call(_try_opens, path, user=_USER)  # first, because reading the ACL could refresh a cache
    _require("every mount enforces the current ACL", reader, path, rights, acl.effective_rights)
    _require("every mount shows the current ACL", reader, path, await reader.call(AsyncVolume.getacl, path), acl.text())


async def _check_default(reader: Mount, directory: str, new_file: str, acl: Acl) -> None:
    await reader.call(AsyncVolume.write_bytes, new_file, b"")
    inherited = await reader.call(AsyncVolume.getacl, new_file)
    expected = acl.text() if acl.kind else "user::rw-,group::r--,other::r--"  # by the umask
    _require("a new file inherits the current default ACL", reader, new_file, inherited, expected)
    shown = await reader.call(lambda volume: volume.getacl(directory, default=True))
    _require("every mount shows the current ACL", reader, directory, shown, acl.text(default=True))
    if acl.kind:
        await _check_access(reader, new_file, acl)


def _require(law: str, reader: Mount, path: str, actual: str, expected: str) -> None:
    if actual != expected:
        raise Violation(f"{law}: client {reader.number} has {actual!r} for {path}, not {expected!r}")


async def _prepare(volume: AsyncVolume, directory: str) -> None:
    await volume.mkdir(directory)
    await volume.write_bytes(f"{directory}/file", b"secret")
    for path in (directory, f"{directory}/file"):  # other attributes must not hide a new ACL
        await volume.setxattr(path, "user.other", b"")


async def _set_acl(volume: AsyncVolume, path: str, acl: Acl, is_default: bool) -> None:
    await volume.setacl(path, acl.text(default=is_default), default=is_default)


async def _try_opens(volume: AsyncVolume, path: str) -> str:
    """Return the rights with which the caller can open a file."""
    rights = ""
    for right, mode in (("r", "rb"), ("w", "ab")):
        with contextlib.suppress(PermissionError):
            async with await volume.open(path, mode):
                rights += right
    return rights
