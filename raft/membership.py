"""The membership of a cluster: a value, the changes that may be made to it, and its wire form.

Rules (Raft thesis, section 4.1):
- A change adds, promotes or removes at most one voter, so any majority before it and any majority after it share a node.
- A node joins as a learner: it receives the log and does not vote until it is promoted.
- A *name* is a seat in the cluster (its certificates carry it). An *incarnation* is the disk in that seat. A node whose disk
  was lost or replaced has a new incarnation, and is refused until the name is removed and added again.
- Addresses only say where to look for a member. They decide nothing about who it is, so any number may change at once.
- A *single server* is a cluster whose only member has no addresses. It takes no other members until founding.py gives it some.

Pure. node.py decides when a change is allowed (one at a time, only on a leader that has applied its no-op).
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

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
_EVERYWHERE: Final = ("0.0.0.0", "0", "[::]")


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
    """The cluster's `members`, sorted by name. `index` is the log entry that set them, 0 for the initial membership. `voters`
    names those that vote, and `quorum` is how many of them make a majority: both are asked for at every entry."""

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
    """The member that a single server is."""
    return Member(SINGLE_NAME, incarnation, "", "", "")


def initial(member: Member) -> Membership:
    """The membership of a cluster with one node."""
    membership = Membership((replace(member, voter=True),))
    if not membership.is_single:
        check(member)
    return membership


def add(now: Membership, member: Member) -> Membership:
    """Add a learner. Raises Refused."""
    check(member)
    if now.is_single:
        why = "this single server has no port for other nodes"
        raise Refused(EINVAL, f"{why}; stop it, give it a name and addresses with `keelfs cluster init`, and start it again")
    old = now.get(member.name)
    if old is not None:
        what = "already a member" if old.incarnation == member.incarnation else "the name of another disk; remove it first"
        raise Refused(EINVAL, f"node {member.name!r} is {what}")
    if any(member.incarnation == other.incarnation or member.peer == other.peer for other in now.members):
        raise Refused(EINVAL, f"the disk or the peer address of {member.name!r} belongs to another member")
    if len(now.members) >= MEMBERS_MAX:
        raise Refused(EINVAL, f"the cluster has {len(now.members)} members, which is the limit")
    return _with(now, (*now.members, replace(member, voter=False)))


def promote(now: Membership, name: str) -> Membership:
    """Make a learner a voter. Raises Refused."""
    member = _member(now, name)
    if member.voter:
        raise Refused(EINVAL, f"node {name!r} is a voter already")
    return _with(now, tuple(replace(m, voter=True) if m is member else m for m in now.members))


def remove(now: Membership, name: str) -> Membership:
    """Remove a node. Raises Refused; the last voter cannot leave."""
    member = _member(now, name)
    if now.voters == {name}:
        raise Refused(EINVAL, f"node {name!r} is the only voter; a cluster cannot be without one")
    return _with(now, tuple(m for m in now.members if m is not member))


def move(now: Membership, found: Mapping[tuple[str, str], Addresses]) -> Membership:
    """Give members new addresses. `found`: by name and incarnation. Ignores other nodes, and invalid addresses."""

    def moved(member: Member) -> Member:
        at = found.get((member.name, member.incarnation))
        if at is None or not all(map(is_address, at)):
            return member
        return replace(member, peer=at.peer, client=at.client, admin=at.admin)

    return _with(now, tuple(map(moved, now.members)))


def is_address(text: str) -> bool:
    """Whether another node could connect to this: host:port, with neither of them left to the kernel's choice."""
    return len(text) <= ADDRESS_MAX and _ADDRESS.fullmatch(text) is not None and text.rpartition(":")[0] not in _EVERYWHERE


def require_quorum(after: Membership, reachable: frozenset[str]) -> None:
    """Refuse a change after which a majority of the voters is not known to be reachable."""
    alive = len(after.voters & reachable)
    if alive < after.quorum:
        raise Refused(
            EBUSY,
            f"after this change the cluster would need {after.quorum} voters and can reach {alive}: it would stop. "
            "Bring the missing nodes back, or remove those that are lost first",
        )


def acquaintances(newest_first: Sequence[Membership]) -> Membership:
    """All members of any of these memberships, with the newest known addresses: the nodes to stay connected to while a change
    is uncommitted.

    An uncommitted change may never be committed. A node that had disconnected from a removed member could not learn from it
    that the removal had failed, and could not elect it.
    """
    newest = newest_first[0]
    known = {member.name: member for membership in reversed(newest_first) for member in membership.members}
    return _with(newest, tuple(known.values()))


def encode(membership: Membership) -> bytes:
    """The wire form; equal memberships give equal bytes."""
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
    membership = _with(Membership(index=index), members)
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


def _member(now: Membership, name: str) -> Member:
    member = now.get(name)
    if member is None:
        raise Refused(EINVAL, f"there is no node {name[:64]!r} in the cluster")
    return member


def _with(now: Membership, members: tuple[Member, ...]) -> Membership:
    return Membership(tuple(sorted(members, key=lambda member: member.name)), now.index)
