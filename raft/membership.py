"""The membership of a cluster: a value, the changes that may be made to it, and its wire form.

Rules (Raft thesis, section 4.1):
- A change adds, promotes or removes at most one voter, so any majority before it and any majority after it share a node.
- A node joins as a learner: it receives the log and does not vote until it is promoted.
- A *name* identifies a member, and is in its certificates. An *incarnation* identifies the member's disk. A node whose disk was
  lost or replaced has a new incarnation, and is refused until the name is removed and added again.
- Addresses only locate a member and are not part of its identity, so any number of them may change at once.
- A *single server* is a cluster whose only member has no addresses. No other node can join until founding.py has given that
  member addresses.

Pure. node.py decides when a change is allowed (one at a time, only on a leader that has applied its no-op).
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from keelfs.base.addresses import canonical_address, hosts_of, is_wildcard
from keelfs.base.names import NAME
from keelfs.protos import decoding
from keelfs.protos import peer_pb2 as pb
from keelfs.raft.errors import Refused

SINGLE_NAME: Final = "single"
MEMBERS_MAX: Final = 9
ADDRESS_MAX: Final = 256
EINVAL: Final = 22
EBUSY: Final = 16

_ADDRESS: Final = re.compile(r"[\w.:%\[\]-]+:[1-9][0-9]{0,4}", re.ASCII)


class Addresses(NamedTuple):
    """A node's three addresses, as in Member."""

    peer: str
    client: str
    admin: str


@dataclass(frozen=True, slots=True)
class Member:
    name: str
    incarnation: str  # a UUID: the directory's node id (identity.py)
    peer: str  # host:port for other nodes
    client: str  # host:port for clients, used in leader hints
    admin: str  # host:port for administration (gRPC)
    voter: bool = True


@dataclass(frozen=True, slots=True)
class Membership:
    """The cluster's `members`, sorted by name.

    `index` is the log entry that set them, or 0 for the initial membership. `voters` has the names of the voting members, and
    `quorum` is the size of a majority of them. Both are precomputed, because they are read for every entry.
    """

    members: tuple[Member, ...] = ()
    index: int = 0
    voters: frozenset[str] = field(init=False, repr=False, compare=False)
    quorum: int = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        voters = frozenset(member.name for member in self.members if member.voter)
        object.__setattr__(self, "voters", voters)
        object.__setattr__(self, "quorum", len(voters) // 2 + 1)

    def __contains__(self, name: str) -> bool:
        return name in self.voters or any(member.name == name for member in self.members)

    @property
    def is_single(self) -> bool:
        """Whether this is the membership of a single server."""
        return len(self.members) == 1 and self.members[0] == single(self.members[0].incarnation)

    def get(self, name: str) -> Member | None:
        return next((member for member in self.members if member.name == name), None)


def single(incarnation: str) -> Member:
    """Return the Member that represents a single server."""
    return Member(SINGLE_NAME, incarnation, "", "", "")


def initial(member: Member) -> Membership:
    """The membership of a cluster with one node."""
    membership = Membership((replace(member, voter=True),))
    if not membership.is_single:
        check(member)
    return membership


def add(current: Membership, member: Member) -> Membership:
    """Add a learner. Raises Refused."""
    check(member)
    if current.is_single:
        reason = "this single server has no port for other nodes"
        raise Refused(EINVAL, f"{reason}; stop it, give it a name and addresses with `keelfs cluster init`, and start it again")
    existing = current.get(member.name)
    if existing is not None:
        problem = (
            "already a member" if existing.incarnation == member.incarnation else "the name of another disk; remove it first"
        )
        raise Refused(EINVAL, f"node {member.name!r} is {problem}")
    peer = canonical_address(member.peer)
    if any(member.incarnation == other.incarnation or peer == canonical_address(other.peer) for other in current.members):
        raise Refused(EINVAL, f"the disk or the peer address of {member.name!r} belongs to another member")
    if len(current.members) >= MEMBERS_MAX:
        raise Refused(EINVAL, f"the cluster has {len(current.members)} members, which is the limit")
    return _with_members(current, (*current.members, replace(member, voter=False)))


def promote(current: Membership, name: str) -> Membership:
    """Make a learner a voter. Raises Refused."""
    member = _member(current, name)
    if member.voter:
        raise Refused(EINVAL, f"node {name!r} is a voter already")
    return _with_members(current, tuple(replace(m, voter=True) if m is member else m for m in current.members))


def remove(current: Membership, name: str) -> Membership:
    """Remove a node. Raises Refused; the last voter cannot leave."""
    member = _member(current, name)
    if current.voters == {name}:
        raise Refused(EINVAL, f"node {name!r} is the only voter; a cluster cannot be without one")
    return _with_members(current, tuple(m for m in current.members if m is not member))


def move(current: Membership, announced: Mapping[tuple[str, str], Addresses]) -> Membership:
    """Update the members' addresses from `announced`, which is keyed by (name, incarnation).

    Non-members and invalid addresses are ignored.
    """

    def moved(member: Member) -> Member:
        addresses = announced.get((member.name, member.incarnation))
        if addresses is None or not all(map(is_address, addresses)):
            return member
        return replace(member, peer=addresses.peer, client=addresses.client, admin=addresses.admin)

    return _with_members(current, tuple(map(moved, current.members)))


def is_address(text: str) -> bool:
    """Whether `text` is a host:port that another node could connect to, so neither a wildcard host nor port 0."""
    return len(text) <= ADDRESS_MAX and _ADDRESS.fullmatch(text) is not None and not any(map(is_wildcard, hosts_of(text)))


def require_quorum(after: Membership, reachable: frozenset[str]) -> None:
    """Refuse a change after which a majority of the voters is not known to be reachable."""
    alive = len(after.voters & reachable)
    if alive < after.quorum:
        raise Refused(
            EBUSY,
            f"after this change the cluster would need {after.quorum} voters and can reach {alive}: it would stop. "
            "Bring the missing nodes back, or remove those that are lost first",
        )


def union(newest_first: Sequence[Membership]) -> Membership:
    """Return the union of these memberships, with the newest known addresses. These are the nodes to stay connected to while a
    change is uncommitted.

    An uncommitted change may never be committed. A node that had disconnected from a removed member could not learn from it
    that the removal had failed, and could not elect it.
    """
    newest = newest_first[0]
    by_name = {member.name: member for membership in reversed(newest_first) for member in membership.members}
    return _with_members(newest, tuple(by_name.values()))


def encode(membership: Membership) -> bytes:
    """Encode a membership deterministically: equal memberships give equal bytes."""
    members = [
        pb.Member(name=m.name, incarnation=m.incarnation, peer=m.peer, client=m.client, admin=m.admin, voter=m.voter)
        for m in membership.members
    ]
    return pb.Membership(members=members).SerializeToString(deterministic=True)


def decode(data: bytes, index: int) -> Membership:
    """Decode a membership. Raises ValueError for anything that `encode` would not have written."""
    try:
        message = decoding.decode(pb.Membership, data)
    except Exception as error:
        raise ValueError(f"not a membership: {error}") from error
    members = tuple(Member(m.name, m.incarnation, m.peer, m.client, m.admin, m.voter) for m in message.members)
    membership = _with_members(Membership(index=index), members)
    for member in () if membership.is_single else members:
        try:
            check(member)
        except Refused as refused:
            raise ValueError(str(refused)) from refused
    return membership


def check(member: Member) -> None:
    """Raise Refused if the member's name or an address is invalid."""
    if not NAME.fullmatch(member.name):
        raise Refused(EINVAL, f"{member.name[:64]!r} is not a node name; use up to 32 of a-z, 0-9 and '-'")
    for address in (member.peer, member.client, member.admin):
        if not 0 < len(address) <= ADDRESS_MAX or ":" not in address:
            raise Refused(EINVAL, f"{address[:64]!r} of node {member.name!r} is not host:port")


def _member(current: Membership, name: str) -> Member:
    member = current.get(name)
    if member is None:
        raise Refused(EINVAL, f"there is no node {name[:64]!r} in the cluster")
    return member


def _with_members(current: Membership, members: tuple[Member, ...]) -> Membership:
    return Membership(tuple(sorted(members, key=lambda member: member.name)), current.index)
