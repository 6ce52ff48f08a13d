"""A simulated machine: a name, a disk, a store for the state, and the node's process, if it is running.

A `Seat` survives crashes, while a `Process` (process.py) does not. The store models LMDB: after a power loss it has either the
last synced state or one that was written later.
"""

from __future__ import annotations

import uuid
from dataclasses import dataclass, field

from keelfs.raft.consensus.node import ImageMeta
from keelfs.raft.errors import LogCorrupt, ReplicationError
from keelfs.raft.log.base import BaseFile, LogBase
from keelfs.raft.log.reserve import Reserve
from keelfs.raft.membership import Member, Membership
from keelfs.raft.offline.founding import join_cluster
from tests.kit.servers.faulty_disk import PowerLoss
from tests.sim.disk import SimDisk
from tests.sim.process import Process
from tests.sim.setting import CLUSTER_ID, DIRECTORY, Setting
from tests.sim.world import Violation


@dataclass(eq=False)
class Seat:
    setting: Setting
    name: str
    generation: int = 0  # how many disks this seat has had
    disk: SimDisk = field(default_factory=SimDisk)
    stored: tuple[bytes, bytes] = (b"", b"")  # dumps of the last synced state and the last written state
    image: tuple[ImageMeta, bytes] | None = None
    incoming: tuple[ImageMeta, bytes] | None = None
    clock_offset: float = 0.0
    process: Process | None = None
    damaged: str = ""  # describes injected damage; only a damaged disk may be refused
    refusal: str = ""  # why it was refused at the last start
    unplugged: bool = False  # makes `start` do nothing
    fresh: bool = True  # False once the node has been removed from the cluster

    def __post_init__(self) -> None:
        self.rng = self.setting.world.rng(f"seat {self.name}")

    @property
    def incarnation(self) -> str:
        return str(uuid.uuid5(uuid.UUID(CLUSTER_ID), f"{self.name}/{self.generation}"))

    @property
    def member(self) -> Member:
        return Member(self.name, self.incarnation, f"{self.name}:1", f"{self.name}:2", f"{self.name}:3")

    # -- disks ---------------------------------------------------------------------------------------------------------------

    def prepare(self, membership: Membership) -> None:
        """Initialize the empty disk for a founding member or, if `membership` is empty, for a node that will join."""
        join_cluster(self.disk, DIRECTORY, CLUSTER_ID, lambda: uuid.UUID(self.incarnation))
        if membership.members:
            BaseFile(self.disk, DIRECTORY, Reserve(self.disk, DIRECTORY)).save(LogBase(membership))
        self.setting.laws.new_disk(self.name)

    def replace_disk(self) -> None:
        """Swap in an empty disk that is ready to join. The node keeps its name, but is a new incarnation."""
        assert self.process is None
        self.generation += 1
        self.disk, self.stored, self.image, self.incoming, self.damaged = SimDisk(), (b"", b""), None, None, ""
        self.prepare(Membership())
        self.setting.world.trace(f"{self.name}: has a new disk")

    def retire(self) -> None:
        """Mark the node as removed from the cluster, so that it never starts again."""
        self.refusal = "it was removed"
        self.unplugged = True

    # -- processes -----------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        if self.process is not None or self.unplugged:
            return
        world = self.setting.world
        world.trace(f"{self.name}: starts")
        self.refusal = ""
        try:
            process = Process(self)
        except PowerLoss:
            self._come_up_after("power")
            self.restart_after(0.5)
        except LogCorrupt as error:
            world.trace(f"{self.name}: refuses to start: {error}")
            self.refusal = str(error)
            if not self.damaged:
                raise Violation(f"{self.name} refuses a disk that nobody damaged: {error}") from error
        except (ReplicationError, OSError) as error:
            world.trace(f"{self.name}: cannot start: {error}")
            self._come_up_after("kill")
            self.restart_after(0.5)
        else:
            self.process = process
            process.begin()

    def crash(self, cause: str) -> None:
        """Crash the process without restarting it. `cause` is "kill", which the machine survives, or "power"."""
        if self.process is None:
            return
        self.setting.world.trace(f"{self.name}: {cause}")
        self.process.die(silently=cause == "power")
        self.process = None
        self._come_up_after(cause)

    def restart_after(self, seconds: float) -> None:
        self.setting.world.after(seconds, self.start)

    def _come_up_after(self, cause: str) -> None:
        durable, cached = self.stored
        if cause == "power":
            self.disk = self.disk.after_power_loss(self.rng)
            cached = durable = self.rng.choice((durable, cached))
        else:
            self.disk = self.disk.after_kill()
        self.stored = (durable, cached)
        self.setting.laws.crashed(self.name)
