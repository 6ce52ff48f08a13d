"""Checks that all nodes of a cluster hold the same state, by comparing their digests at one index.

The leader logs a marker; every node digests its state at that index, while later entries are applied. Rules:
- The digests cover the whole state and the chain of changes. Equal states with different chains are a difference too.
- When digests differ, the largest group of equal ones is considered right and the other nodes are reported. A tie has no right
  side.
- A node that does not answer says nothing about its state; it is reported as well.
"""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from keelfs.base.errors import ClientError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from keelfs.admin_client import AdminClient
    from keelfs.protos import admin_pb2


@dataclass(frozen=True, slots=True)
class NodeDigest:
    name: str
    admin: str
    voter: bool
    state: str  # hexadecimal; "" when there is none
    chain: str
    keys: int
    why: str = ""  # there is none
    differs: bool = False


@dataclass(frozen=True, slots=True)
class Comparison:
    index: int
    nodes: tuple[NodeDigest, ...]

    @property
    def equal(self) -> bool:
        """Whether all answers are equal."""
        return not any(node.differs for node in self.nodes)

    @property
    def complete(self) -> bool:
        """Whether all nodes have answered."""
        return all(node.state for node in self.nodes)


def compare(
    members: Sequence[admin_pb2.MemberStatus],
    index: int,
    timeout_s: float,
    connect: Callable[[str], AbstractContextManager[AdminClient]],
) -> Comparison:
    """The digests of these members at the marker `index`."""
    with ThreadPoolExecutor(max(len(members), 1), "digest") as pool:
        found = list(pool.map(lambda member: _ask(member, index, timeout_s, connect), members))
    return Comparison(index, tuple(judged(found)))


def _ask(
    member: admin_pb2.MemberStatus, index: int, timeout_s: float, connect: Callable[[str], AbstractContextManager[AdminClient]]
) -> NodeDigest:
    try:
        with connect(member.admin) as node:
            reply = node.digest(index, timeout_s)
    except ClientError as error:
        return NodeDigest(member.name, member.admin, member.voter, "", "", 0, str(error))
    return NodeDigest(member.name, member.admin, member.voter, reply.state.hex(), reply.chain.hex(), reply.keys)


def judged(found: Sequence[NodeDigest]) -> list[NodeDigest]:
    """The same comparison with `differs` set."""
    counts = Counter((node.state, node.chain, node.keys) for node in found if node.state)
    best = counts.most_common(2)
    right = best[0][0] if best and (len(best) == 1 or best[0][1] > best[1][1]) else None
    return [replace(node, differs=bool(node.state) and (node.state, node.chain, node.keys) != right) for node in found]
