"""A state for tests in which files age: the test controls steady time and wall time, and names files by path."""

from __future__ import annotations

import posixpath

from keelfs.core import entry as e
from keelfs.core import machine, reads
from keelfs.core.entry import ROOT, Entry, Item, Result
from keelfs.core.lifecycle import clock, due, rules
from keelfs.core.lifecycle.uses import DAY_NS
from keelfs.core.model import Ino
from tests.kit.core.core_world import World


class AgingWorld(World):
    """A World with a wall clock, which is `ahead_ns` ahead of the steady time."""

    ahead_ns = 0
    volume = 0

    def __init__(self, settings_json: str = "{}") -> None:
        super().__init__(settings_json)
        self.wait(20_000)

    def apply(self, *items: Item, volume: int = 0) -> list[Result]:
        self.index += 1
        self.log.append(Entry(self.index, self.now_ns, items, self.volume, wall_ns=self.now_ns + self.ahead_ns))
        return machine.apply(self.txn, self.log[-1])

    def wait(self, days: int) -> None:
        self.waited_ns += days * DAY_NS

    def place(self, path: str) -> tuple[Ino, bytes]:
        """Return the parent's inode number and the last name of a path."""
        return self.resolve(posixpath.dirname(path)), posixpath.basename(path).encode()

    def make(self, *paths: str, uid: int = 0, size: int = 1) -> None:
        """Create files, and directories for the paths that end with a slash."""
        cred = e.Cred(uid, uid, skip_checks=True)
        for path in paths:
            if path.endswith("/"):
                self.inode_of(e.MkDir(*self.place(path[:-1]), 0o777, 0, cred))
            else:
                inode = self.inode_of(e.Create(*self.place(path), 0o644, 0, True, cred))
                assert not size or not self.do(e.Fallocate(inode.ino, 0, 0, size)).errno

    def rename(self, old: str, new: str) -> None:
        assert not self.do(e.Rename(*self.place(old), *self.place(new), 0, ROOT)).errno

    def cutoffs(self) -> clock.Cutoffs:
        return clock.cutoffs(self.txn, self.volume, self.now_ns, self.now_ns + self.ahead_ns)

    def due(self, policy: str, path: str = "", below: tuple[bytes, ...] = ()) -> dict[str, str]:
        """The paths that would be due under a policy, with their rules."""
        candidates = due.due(self.txn, reads.getattr(self.txn, self.resolve(path)), rules.parse(policy), self.cutoffs(), below)
        return {candidate.entry.path.decode(): candidate.rule.text for candidate in candidates if candidate is not None}
