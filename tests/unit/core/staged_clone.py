"""Runs a clone step by step from a copy of the state. As with a deleted snapshot, its slices may be freed meanwhile."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from keelfs.core import entry as e
from keelfs.core.entry import Item, Result
from keelfs.core.model import ClonePiece, Ino
from keelfs.core.tree import clone_admission, clone_walk
from tests.kit.core.core_world import DictTxn, World


class StagedClone:
    """One clone of the world's session. `view` is the state that is copied."""

    def __init__(self, world: World, ino: int, parent: int, name: bytes, cred: e.Cred = e.ROOT) -> None:
        self.world = world
        self.view = DictTxn()
        self.view.data = dict(world.txn.data)
        self.op = e.Clone(Ino(ino), Ino(parent), name, cred)
        world.seq += 1
        self.seq = world.seq
        top, tight = clone_admission.admit(self.view, world.volume, self.op, world.now_ns)
        if tight:
            *_, size = clone_admission.exact_costs(clone_walk.pieces(self.view, top, cred))
            clone_admission.require_volume(self.view, world.volume, size)
        cost = clone_admission.cost_of_copy(self.view, top)
        self.numbers = cost.files + cost.dirs
        self.used = 0
        self.pieces: Iterator[ClonePiece] = clone_walk.pieces(self.view, top, cred)

    def grow(self, count: int) -> Result | None:
        """Copy the next `count` pieces. Return None if there are none left."""
        batch = tuple(islice(self.pieces, count))
        if not batch:
            return None
        op = e.GrowClone(self.world.session, self.seq, self.world.volume, self.numbers, self.used, batch)
        result = self.world.serve(op)
        self.used = result.count
        return result

    def place(self) -> Result:
        return self.world.apply(Item(self.world.session, self.seq, 0, self.op))[0]

    def drop(self, limit: int = 1000) -> int:
        """Abort the clone and delete the partial copy. Return the number of steps that this took."""
        result = self.world.serve(e.DropClone(self.world.session, self.seq))
        steps = result.count
        orphans = () if result.inode is None else (result.inode,)
        while True:
            while orphans and self.world.serve(e.Reap(tuple([inode.ino for inode in orphans]), 1)).first:
                steps += 1
            result = self.world.serve(e.Sweep(self.world.volume, limit, (), 1 << 62))
            if not result.count:
                return steps
            orphans = tuple([inode for inode, _ in result.survivors if not inode.nlink])
            steps += 1

    def run(self, count: int = 3) -> Result:
        """Run the whole clone, `count` pieces per step. If a step is refused, delete the partial copy."""
        while (result := self.grow(count)) is not None:
            if result.errno:
                break
        else:
            result = self.place()
        if result.errno:
            self.drop()
        return result
