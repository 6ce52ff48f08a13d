"""Decides which node should serve a client (docs/internals/proxies.md, "Which node serves a mount"). Pure logic.

Each session ranks the nodes by a hash of the session and the node (rendezvous hashing). So sessions spread evenly without
coordination, the sessions of a dead node spread over the others, and a new node takes only its share.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.resolver import is_same_host
from keelfs.client.volume_url import Address, parse_address
from keelfs.protos.referral import PORT_SHIFTS
from keelfs.protos.session_limits import CROWD

#: The values of --prefer-node, besides the address of a node.
AUTO: Final = "auto"
LEADER: Final = "leader"

#: Up to this many sessions, mounts stay at the leader, because a proxy adds a hop to each change. This does not apply to mounts
#: of snapshots.
FEW: Final = 64
#: A node is far if its round trip exceeds twice that of the nearest node by this much. Zones of one region count as near.
_FAR_S: Final = 0.003
#: One round trip may be slow by chance, so a client measures a far node this many times.
_MEASUREMENTS: Final = 3


@dataclass(slots=True)
class Placement:
    """Ranks the nodes for a client.

    `preference` is the node that the user prefers: AUTO, LEADER or an address. An invalid address raises ClientError. The other
    fields are learned from the cluster.
    """

    preference: str = LEADER
    is_snapshot: bool = False
    session: int = 0  # 0 until the first attach
    sessions: int = 0  # the approximate number of sessions in the cluster
    nodes: tuple[Address, ...] = ()
    leader: Address | None = None  # None if the cluster has no proxies
    round_trips_s: dict[Address, float] = field(default_factory=dict)  # the shortest round trip to each node reached
    seed: bytes = field(default=b"", repr=False)  # the session's secret, which the client knows before its first attach
    named: Address | None = field(init=False)  # the node in `preference`
    _measurements: Counter[Address] = field(init=False, default_factory=Counter)

    def __post_init__(self) -> None:
        self.named = None if self.preference in (AUTO, LEADER) else parse_address(self.preference)

    @property
    def has_proxies(self) -> bool:
        return self.leader is not None

    @property
    def is_crowd(self) -> bool:
        return self.sessions > CROWD

    @property
    def slowdown(self) -> float:
        """The factor by which a client lengthens the interval between its checks for a better node.

        Each switch to another node costs two TLS handshakes. The factor keeps the rate of switches in a large cluster at that
        of a cluster with CROWD sessions.
        """
        return max(self.sessions / CROWD, 1.0)

    @property
    def spreads(self) -> bool:
        """Whether the client chooses its node by rank, so that clients spread over the nodes. Otherwise it uses the leader."""
        if self.named is not None:
            return self.has_proxies or not self.session  # only the first attach tells whether there are proxies
        return self.preference == AUTO and self.has_proxies and (self.is_snapshot or self.sessions > FEW)

    @property
    def takes_any_node(self) -> bool:
        """Whether any node may serve (Attach.any_node). A mount of a snapshot does not have to know a leader."""
        return self.spreads or (self.is_snapshot and self.preference != LEADER)

    def unmeasured(self) -> list[Address]:
        """Return the nodes whose round trip should be measured, because it is unknown or may be overestimated."""
        measured = self.round_trips_s.keys() - {node for node in self._far() if self._measurements[node] < _MEASUREMENTS}
        return [node for node in self.nodes if node not in measured] if self.spreads else []

    def measured(self, node: Address, time_s: float) -> None:
        self.round_trips_s[node] = min(time_s, self.round_trips_s.get(node, math.inf))
        self._measurements[node] += 1

    def _far(self) -> set[Address]:
        times_s = {node: self.round_trips_s[node] for node in self.nodes if node in self.round_trips_s}
        far_s = 2 * min(times_s.values(), default=math.inf) + _FAR_S
        return {node for node, time_s in times_s.items() if time_s > far_s}

    def dial_order(self, addresses: Sequence[Address]) -> Sequence[Address]:
        """Return the addresses in the order in which to try them.

        A new client starts with the node at which it will probably stay, which saves a TLS handshake.
        """
        return sorted(addresses, key=self._hash) if self.preference == AUTO and not self.session else addresses

    def _hash(self, node: Address) -> bytes:
        return hashlib.blake2b(self.seed + str(node).encode()).digest()

    def ranked(self) -> list[Address]:
        """Return the nodes that have been reached, best first. The list is empty if `spreads` is false.

        In a crowd, clients avoid the leader, unless all other nodes are far.
        """
        if not self.spreads:
            return []
        reached, far = [node for node in self.nodes if node in self.round_trips_s], self._far()

        def rank(node: Address) -> tuple[bool, bool, bytes]:
            return node in far, node == self.leader and self.is_crowd, self._hash(node)

        return list(dict.fromkeys(filter(None, (self._preferred(), *sorted(reached, key=rank)))))

    def _preferred(self) -> Address | None:
        """Return the node that the user has named, with its port in the volume's Raft group.

        If several nodes share the host, the node with the nearest port is chosen.
        """
        if (named := self.named) is None:
            return None
        candidates = [
            node for node in self.nodes if is_same_host(node.host, named.host) and node.port - named.port in PORT_SHIFTS
        ]
        return min(candidates, key=lambda node: abs(node.port - named.port), default=named)

    def names_no_node(self, serving: Address) -> bool:
        """Return whether the preferred address is neither listed by the cluster nor the address of the node that serves."""
        return bool(self.nodes) and self._preferred() not in (None, serving, *self.nodes)

    def better(self, address: Address, *, is_proxied: bool) -> list[Address]:
        """Return the nodes that rank above the node at `address`, best first."""
        if not self.spreads:
            return [self.leader] if is_proxied and self.leader is not None else []
        ranked = self.ranked()
        aliases = (address, None if is_proxied else self.leader)  # the URL may have another address for the leader
        current_rank = next((rank for rank, node in enumerate(ranked) if node.is_among(filter(None, aliases))), len(ranked))
        return ranked[:current_rank]
