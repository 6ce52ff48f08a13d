"""Watches the leaders, to tell the double failure that invariant L14 excuses from a loss that it forbids."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from keelfs.metaserver.lease.held_changes import HOLD_S
from tests.sim.world import World

if TYPE_CHECKING:
    from tests.sim.coherence.cluster import Node

_STEP_S = 0.05
#: By the leader's clock. It looks for overdue changes only a few times a second.
_SUBMITTED_S = HOLD_S + 0.5


class _Sample(NamedTuple):
    at_s: float
    clock_s: float  # the leader's
    last: int
    committed: int


class Offices:
    """Samples the log of every node that believes that it leads. It never looks at the changes that a leader holds."""

    def __init__(self, world: World, nodes: list[Node]) -> None:
        self._world, self._nodes = world, nodes
        self._terms: dict[int, list[_Sample]] = defaultdict(list)
        self._sample()

    def _sample(self) -> None:
        for node in self._nodes:
            if node.leads:
                raft = node.raft._node
                sample = _Sample(self._world.now, node.host.time(), raft.raft_log.last_index, raft.commit_index)
                if raft.leader == node.name and not node.host.is_frozen:
                    self._terms[raft.term].append(sample)
        self._world.after(_STEP_S, self._sample)

    def is_at_risk(self, called_s: float, returned_s: float) -> bool:
        """Whether a leader that may have answered this call has not had the time in office to log the change."""
        return any(
            samples[0].at_s - _STEP_S <= returned_s and called_s <= samples[-1].at_s + _STEP_S
            for samples in self._terms.values()
            if not _has_logged(samples, returned_s)
        )


def _has_logged(samples: list[_Sample], held_s: float) -> bool:
    later = [sample for sample in samples if sample.at_s >= held_s]
    due = [sample for sample in later if sample.clock_s >= later[0].clock_s + _SUBMITTED_S]
    # What is submitted may have to wait for the entries before it, so the log must get through twice.
    second = next((sample for sample in due if sample.committed >= due[0].last), None)
    return second is not None and samples[-1].committed >= second.last
