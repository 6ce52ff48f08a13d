"""Checks that all nodes of a cluster hold the same state, by comparing their digests of one range of keys after the other.

For each range the leader logs a marker; every node digests the range at that index, while later entries are applied. Rules:
- The digests cover the range and the chain of changes. Equal states with different chains are a difference too.
- When digests differ, the largest group of equal ones is considered right and the other nodes are reported. A tie has no right
  side.
- A node that does not answer says nothing about its state; it is reported as well, and not asked again.
"""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import TYPE_CHECKING, NamedTuple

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


class Difference(NamedTuple):
    """A range between the beginnings of two keys, in hexadecimal; "" is the start or the end of the state."""

    after: str
    end: str
    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Comparison:
    """All ranges so far. `index`: the marker of the last one. `end`: where that ends; empty at the end of the state."""

    index: int
    nodes: tuple[NodeDigest, ...]
    differences: tuple[Difference, ...] = ()
    end: bytes = b""

    @property
    def equal(self) -> bool:
        """Whether all answers are equal."""
        return not any(node.differs for node in self.nodes)

    @property
    def complete(self) -> bool:
        """Whether all nodes have answered."""
        return all(node.state for node in self.nodes)


def compare(
    client: AdminClient,
    timeout_s: float,
    connect: Callable[[str], AbstractContextManager[AdminClient]],
    after: bytes = b"",
    advance: Callable[[Comparison, int], None] = lambda so_far, state_keys: None,
) -> Comparison:
    """Compare the keys behind `after`. Each node has `timeout_s` for each range. `advance` is called after each, with the
    approximate number of all keys. Raises ClientError if no marker can be logged."""
    mark = client.mark_digest(0, after)  # first, because it waits for a leader
    nodes = tuple([NodeDigest(one.name, one.admin, one.voter, "", "", 0) for one in client.members(at_leader=True).members])
    found = Comparison(0, nodes, end=after)
    with ExitStack() as stack, ThreadPoolExecutor(max(len(nodes), 1), "digest") as pool:
        clients = [stack.enter_context(connect(node.admin)) for node in nodes]
        while True:
            asked = [pool.submit(_ask, *one, mark.index, timeout_s) for one in zip(clients, found.nodes, strict=True)]
            found = _with_range(found, mark.index, [one.result() for one in asked])
            advance(found, mark.state_keys)
            if not found.end or not any(node.state for node in found.nodes):
                return found
            mark = client.mark_digest(mark.index, found.end)


def _ask(client: AdminClient, node: NodeDigest, index: int, timeout_s: float) -> admin_pb2.DigestReply | str:
    """The digest, or why there is none."""
    try:
        return node.why or client.digest(index, timeout_s)
    except ClientError as error:
        return str(error)


def _with_range(before: Comparison, index: int, answers: Sequence[admin_pb2.DigestReply | str]) -> Comparison:
    counts = Counter((one.state, one.chain, one.keys, one.end) for one in answers if not isinstance(one, str))
    best = counts.most_common(2)
    right = best[0][0] if best and (len(best) == 1 or best[0][1] > best[1][1]) else None
    nodes, wrong = [], []
    for node, one in zip(before.nodes, answers, strict=True):
        if isinstance(one, str):
            nodes.append(replace(node, state="", chain="", keys=0, why=one))
            continue
        if (one.state, one.chain, one.keys, one.end) != right:
            wrong.append(node.name)
        state = blake2b(bytes.fromhex(node.state) + one.state, digest_size=32).digest() if node.state else one.state
        differs = node.differs or node.name in wrong
        nodes.append(replace(node, state=state.hex(), chain=one.chain.hex(), keys=node.keys + one.keys, differs=differs))
    end = best[0][0][-1] if best else before.end
    differences = (Difference(before.end.hex(), end.hex(), tuple(wrong)),) if wrong else ()
    return Comparison(index, tuple(nodes), before.differences + differences, end)
