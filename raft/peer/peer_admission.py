"""Decides whether another node may connect: the checks of its Hello, in order, and the reasons for a refusal.

This node's membership may be out of date, because this node was offline, or is new and still replays the log. So it accepts an
unknown peer that has a *newer* membership (Raft thesis, section 4.1: a server accepts a leader that is not in its own
configuration). An unknown peer with the same or an older membership must have been removed, and is refused.

Pure, except for the PeerBook. The certificate's identity was checked before (peer_connection.py).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keelfs.base import pods
from keelfs.raft.membership import Membership
from keelfs.raft.peer.peer_book import KnownDisk, PeerBook
from keelfs.raft.peer.peer_wire import PROTOCOL, Hello, PeerRefusal


class Reason:
    """The values of PeerRefusal.reason; docs/internals/peer-protocol.md says what to do about each."""

    PROTOCOL: Final = "protocol"  # the peer violated the protocol, or speaks another version
    CLUSTER: Final = "cluster"  # the peer belongs to another cluster
    CERTIFICATE: Final = "certificate"  # the peer's certificate does not match the name that it claims
    NAME: Final = "name"  # the peer has this node's own name, or is not the node that was dialed
    NOT_MEMBER: Final = "not-member"  # the peer was removed, or never added
    OTHER_DISK: Final = "other-disk"  # the peer has a member's name, but not that member's disk
    OLD_DISK: Final = "old-disk"  # the peer runs on an old copy of the member's disk


_REJOIN_ADVICE: Final = pods.replace_node("the node")


@dataclass(frozen=True, slots=True)
class HandshakeContext:
    """What this node knows of a connection before the Hello."""

    cluster_id: str
    name: str  # this node's name
    membership: Membership
    dialed: str | None  # the node that this one dialed; None for an incoming connection
    proven: str | None  # the node in the verified certificate; None without TLS


def judge(hello: Hello, local: HandshakeContext, book: PeerBook) -> PeerRefusal | None:
    """Check a node's Hello. Returns the reason to refuse the node, or None if it may connect."""
    if hello.protocol != PROTOCOL:
        text = f"it speaks version {hello.protocol} of the peer protocol, this node {PROTOCOL}; run the same release on both"
        return PeerRefusal(Reason.PROTOCOL, text)
    if hello.cluster_id != local.cluster_id:
        return PeerRefusal(Reason.CLUSTER, f"it belongs to cluster {hello.cluster_id}, this node to {local.cluster_id}")
    if local.proven is not None and hello.name != local.proven:
        return PeerRefusal(Reason.CERTIFICATE, f"it claims to be {hello.name}, but its certificate is that of {local.proven}")
    if hello.name == local.name:
        return PeerRefusal(Reason.NAME, f"it has this node's own name, {local.name}; give every node a name of its own")
    if local.dialed is not None and hello.name != local.dialed:
        return PeerRefusal(Reason.NAME, f"the peer address of {local.dialed} belongs to {hello.name}; correct the address")
    return _judge_membership(hello, local.membership) or _judge_disk(hello, book)


def is_admissible(name: str, incarnation: str, membership_index: int, membership: Membership) -> bool:
    """Whether a connected node would still be accepted under this membership."""
    member = membership.get(name)
    if member is not None and member.incarnation == incarnation:
        return True
    # A new node knows no members yet, and a lagging node might not know the current leader. If such a node refused unknown
    # peers, it could never receive the membership that lists these peers.
    return not membership.members or membership_index > membership.index


def _judge_membership(hello: Hello, membership: Membership) -> PeerRefusal | None:
    if is_admissible(hello.name, hello.incarnation, hello.membership_index, membership):
        return None
    if hello.name in membership:
        text = f"the disk of {hello.name} is not the one that was a member: {_REJOIN_ADVICE}"
        return PeerRefusal(Reason.OTHER_DISK, text)
    return PeerRefusal(Reason.NOT_MEMBER, f"{hello.name} is not a member of the cluster: it was removed, or not added yet")


def _judge_disk(hello: Hello, book: PeerBook) -> PeerRefusal | None:
    evidence = book.rollback_evidence(hello.name, reported_disk(hello))
    if evidence is None:
        return None
    return PeerRefusal(
        Reason.OLD_DISK,
        f"the disk of {hello.name} is an old copy: {evidence}. Bring the newest disk back, or {_REJOIN_ADVICE}",
    )


def reported_disk(hello: Hello) -> KnownDisk:
    """Return the state of the sender's disk, as its Hello reports it."""
    return KnownDisk(hello.incarnation, hello.start, hello.start_nonce, hello.last_term, hello.last_index)
