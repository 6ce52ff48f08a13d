"""The environment of all nodes in a run: the world, the invariant checks, and small limits that make rare events frequent."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from keelfs.raft.consensus.node import RaftNode
from keelfs.raft.consensus.timing import Flow, Timing
from keelfs.raft.errors import ReplicationError
from keelfs.raft.log.raft_log import RaftLog, RaftLogOptions
from keelfs.raft.log.segment import FIRST_RECORD
from keelfs.raft.log.wal import WalOptions
from tests.sim.kv import Command, Machine, Op, Value
from tests.sim.world import Violation

if TYPE_CHECKING:
    from keelfs.raft.membership import Membership
    from tests.sim.laws import Laws
    from tests.sim.network import Network
    from tests.sim.world import World

DIRECTORY: Final = "/node"
CLUSTER_ID: Final = str(uuid.UUID(int=7))


def _small_raft_log() -> RaftLogOptions:
    return RaftLogOptions(WalOptions(FIRST_RECORD + 3072, FIRST_RECORD + 2048), tail_bytes=6000, retain_bytes=1500)


def _small_flow() -> Flow:
    return Flow(
        append_bytes=600,
        inflight_bytes=3000,
        inflight_messages=6,
        batch_bytes=400,
        handed_bytes=3000,
        handed_entries=12,
        promote_lag=8,
        image_piece_bytes=300,
    )


@dataclass(frozen=True, slots=True)
class Tuning:
    """Small segments, tails and batches, so that a short run trims, catches up by state image, and fills queues."""

    raft_log: RaftLogOptions = field(default_factory=_small_raft_log)
    flow: Flow = field(default_factory=_small_flow)
    timing: Timing = field(default_factory=Timing)
    apply_s: float = 0.003  # the longest delay before a committed entry is applied
    checkpoint_s: float = 0.8  # the mean interval between checkpoints
    background_s: float = 0.05  # the longest time for a step of creating or installing a state image


@dataclass
class Setting:
    world: World
    network: Network
    laws: Laws
    tuning: Tuning = field(default_factory=Tuning)
    node_class: type[RaftNode] = RaftNode
    machine_class: type[Machine] = Machine
    raft_log_class: type[RaftLog] = RaftLog


Answer = Value | ReplicationError | str
Change = Callable[["Membership"], "Membership"]


class Attempt:
    """One request to one node, for which this object is the token. It is answered once, or never if the process dies."""

    __slots__ = ("answered", "command", "op", "reply")

    def __init__(self, reply: Callable[[Answer], None], op: Op | None = None, command: Command | None = None) -> None:
        self.reply = reply
        self.op = op
        self.command = command
        self.answered = False

    def answer(self, answer: Answer) -> None:
        if self.answered:
            raise Violation(f"one question is answered twice: {self.command or self.op}, now with {answer!r}")
        self.answered = True
        self.reply(answer)
