"""Checks that all nodes of a cluster hold the same state, by comparing their digests one key range at a time.

For each range the leader logs a marker; every node digests the range at that index, while later entries are applied. Rules:
- The digests cover the range and the chain of changes. Equal states with different chains are a difference too.
- When digests differ, the most common digest is considered correct, and the other nodes are reported. In a tie, all are
  reported.
- An unresponsive node does not count as a mismatch. It is reported separately, and not queried again.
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

    from keelfs.protos import admin_pb2
    from keelfs.rpc.admin_client import AdminClient


@dataclass(frozen=True, slots=True)
class NodeDigest:
    name: str
    admin: str
    voter: bool
    state: str  # hexadecimal; "" when there is none
    chain: str
    keys: int
    why: str = ""  # the reason if there is no digest
    differs: bool = False


class Difference(NamedTuple):
    """A key range in which `nodes` differ. Its bounds are key prefixes in hex; "" is the start or the end of the state."""

    after: str
    end: str
    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of all ranges that have been compared so far.

    `index` is the log index of the last range's marker. `end` is where that range ends, or empty at the end of the state.
    """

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
    """Compare the nodes' states, starting after the key `after`.

    Each node has `timeout_s` for each range. After each range, `advance` is called with the result so far and the approximate
    total number of keys. Raises ClientError if no marker can be logged.
    """
    mark = client.mark_digest(0, after)  # before listing the members, because this call waits for a leader
    nodes = tuple(
        [NodeDigest(member.name, member.admin, member.voter, "", "", 0) for member in client.members(at_leader=True).members]
    )
    comparison = Comparison(0, nodes, end=after)
    with ExitStack() as stack, ThreadPoolExecutor(max(len(nodes), 1), "digest") as pool:
        clients = [stack.enter_context(connect(node.admin)) for node in nodes]
        while True:
            futures = [
                pool.submit(_fetch_digest, *pair, mark.index, timeout_s) for pair in zip(clients, comparison.nodes, strict=True)
            ]
            comparison = _with_range(comparison, mark.index, [future.result() for future in futures])
            advance(comparison, mark.state_keys)
            if not comparison.end or not any(node.state for node in comparison.nodes):
                return comparison
            mark = client.mark_digest(mark.index, comparison.end)


def _fetch_digest(client: AdminClient, node: NodeDigest, index: int, timeout_s: float) -> admin_pb2.DigestReply | str:
    """Return the node's digest, or an error message. A node that has failed before is not queried again."""
    try:
        return node.why or client.digest(index, timeout_s)
    except ClientError as error:
        return str(error)


def _with_range(before: Comparison, index: int, answers: Sequence[admin_pb2.DigestReply | str]) -> Comparison:
    counts = Counter((answer.state, answer.chain, answer.keys, answer.end) for answer in answers if not isinstance(answer, str))
    best = counts.most_common(2)
    expected = best[0][0] if best and (len(best) == 1 or best[0][1] > best[1][1]) else None
    nodes, mismatched = [], []
    for node, answer in zip(before.nodes, answers, strict=True):
        if isinstance(answer, str):
            nodes.append(replace(node, state="", chain="", keys=0, why=answer))
            continue
        if (answer.state, answer.chain, answer.keys, answer.end) != expected:
            mismatched.append(node.name)
        state = blake2b(bytes.fromhex(node.state) + answer.state, digest_size=32).digest() if node.state else answer.state
        differs = node.differs or node.name in mismatched
        nodes.append(replace(node, state=state.hex(), chain=answer.chain.hex(), keys=node.keys + answer.keys, differs=differs))
    end = best[0][0][-1] if best else before.end
    differences = (Difference(before.end.hex(), end.hex(), tuple(mismatched)),) if mismatched else ()
    return Comparison(index, tuple(nodes), before.differences + differences, end)
