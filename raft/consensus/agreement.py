"""Compares the replicas' state digests and decides which node is wrong when they differ. Pure.

Every node keeps a chain digest of its changes (api.StateMachine.digest). Followers send their digest with each acknowledgement,
and the leader compares it with its own. Once two chain digests differ, they differ at every later index, so followers need not
report every index. A verdict needs one index at which a majority agrees: the nodes that differ from that majority are wrong.
Without such a majority there is no verdict.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.bounded import BoundedMap

DIGESTS_MAX: Final = 4096
# Mismatches kept per node. Several are kept, because a verdict needs an index that other nodes have reported too.
MISMATCHES_MAX: Final = 256


@dataclass(frozen=True, slots=True)
class DigestVerdict:
    index: int  # where the difference was first seen
    wrong: frozenset[str]


@dataclass(slots=True)
class _Reported:
    """The reports of one other node."""

    ahead: deque[tuple[int, bytes]] = field(
        default_factory=lambda: deque(maxlen=DIGESTS_MAX)
    )  # reports beyond this node's own index
    agreed: int = 0  # the last index at which its digest matched this node's
    first: int = 0  # the first index at which its digest differed, 0 = none
    #: For each index with a mismatch: (the other node's digest, this node's digest).
    differing: BoundedMap[int, tuple[bytes, bytes]] = field(default_factory=lambda: BoundedMap(MISMATCHES_MAX))


class Agreement:
    """This node's digests by index, and the reports of the others. Bounded: the oldest are dropped."""

    def __init__(self) -> None:
        self._own: BoundedMap[int, bytes] = BoundedMap(DIGESTS_MAX)
        self._reported: dict[str, _Reported] = {}
        self.newest = (0, b"")  # this node's last index and digest, if there is one

    def record(self, index: int, digest: bytes) -> None:
        """Record that this node's state has `digest` at `index`."""
        self._own.put(index, digest)
        self.newest = (index, digest)

    def restart(self, index: int, digest: bytes) -> None:
        """Forget all digests and start again at `index`, after this node's state was replaced."""
        self._own.clear()
        self._reported.clear()
        self.record(index, digest)

    def forget(self, name: str) -> None:
        """Drop a node's reports, after its disk or its state was replaced."""
        self._reported.pop(name, None)

    def report(self, name: str, index: int, digest: bytes) -> int:
        """Record a report of `name`. Returns the first index at which its digest is known to differ from this node's, or 0."""
        reported = self._reported.get(name)
        if reported is None:
            reported = self._reported[name] = _Reported()
        # A follower may apply an entry before the leader does. Its report then waits until this node has a digest to compare.
        ahead = reported.ahead
        if not ahead or ahead[-1] != (index, digest):
            ahead.append((index, digest))
        newest = self.newest[0]
        while ahead and ahead[0][0] <= newest:
            reported_index, peer_digest = ahead.popleft()
            own_digest = self._own.get(reported_index)
            if own_digest == peer_digest:
                reported.agreed = max(reported_index, reported.agreed)
            elif own_digest is not None:
                reported.first = reported.first or reported_index
                reported.differing.put(reported_index, (peer_digest, own_digest))
        return reported.first

    def shared_index(self, voters: frozenset[str]) -> int:
        """The last index at which a majority of `voters`, including this node, is known to have the same state; 0 if none."""
        agreed = sorted([reported.agreed for name, reported in list(self._reported.items()) if name in voters], reverse=True)
        needed = len(voters) // 2
        if not needed:
            return self.newest[0]
        return agreed[needed - 1] if len(agreed) >= needed else 0

    def judge(self, own_name: str, voters: frozenset[str]) -> DigestVerdict | None:
        """Decide which nodes are wrong; None unless a majority of `voters` is known to agree at some index."""
        # Try the newest index first. A node that diverged earlier still differs there, because its digest is a chain.
        for index in sorted(
            {mismatch for reported in self._reported.values() for mismatch in reported.differing}, reverse=True
        ):
            digests = self._digests(own_name, index)
            votes = Counter(other for name, other in digests.items() if name in voters)
            digest, count = votes.most_common(1)[0] if votes else (b"", 0)
            wrong = frozenset(name for name, other in digests.items() if other != digest)
            # Only a majority of all voters decides. The leader may be the node that is wrong.
            if count * 2 > len(voters) and wrong:
                first_mismatches = [self._reported[name].first for name in digests if name in self._reported]
                return DigestVerdict(min(first for first in first_mismatches if first), wrong)
        return None

    def _digests(self, own_name: str, index: int) -> dict[str, bytes]:
        """Return all known digests at `index`, by node name. At least one node must differ from this node at that index."""
        digests: dict[str, bytes] = {}
        for name, reported in self._reported.items():
            if index in reported.differing:
                digests[name], digests[own_name] = reported.differing[index]
        for name, reported in self._reported.items():
            if reported.agreed >= index:
                digests[name] = digests[own_name]  # chain digests that match at a later index also match at this one
        return digests
