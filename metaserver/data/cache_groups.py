"""Cache group membership. The leader keeps it in memory, and announces changes to all members.

Rules
 - Members serve each other's reads, so only sessions that may trust each other are in one group (`_scope`).
 - A member must join again on each new stream. It is removed when its session ends, or GRACE_S after its stream has ended.
 - Only a member's own session can replace its entry while it is connected. Otherwise the displaced member would get no more
   announcements, and would miss revocations.
 - Members send no heartbeats. A change is encoded once, and large groups collect their changes before they are sent.
 - A digest identifies a member list. A new leader sends nothing to a member that already has the current digest. For SETTLING_S
   after an election, members keep their old lists while the others reconnect. Otherwise a failover would reassign cached blocks
   among the members.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import ipaddress
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.shares import leaves_reserve
from keelfs.core.access.grant import Mode
from keelfs.core.errors import FsError
from keelfs.metaserver.access.permit import Permit
from keelfs.metaserver.session.streams import Stream
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.group_limits import KEY_BYTES, MEMBERS_MAX, NAME, WEIGHT_MAX

#: The part of MEMBERS_MAX that is reserved for identities with few members. It is small, because most groups have only one
#: identity.
RESERVE: Final = 64
SWEEP_S: Final = 1.0
GRACE_S: Final = 3.0
SETTLING_S: Final = 10.0
#: The pause between two announcements, per member. Notifying a member takes the leader about 1% of this time.
_PAUSE_S: Final = 0.002
_PAUSE_MAX_S: Final = 2.0


def _scope(permit: Permit) -> Hashable:
    """Return a key that is equal for sessions that may share a cache group.

    Such sessions must be allowed to read the same files. They must also have the same grant name, because a member could serve
    forged blocks. The name is ignored if the grant may overwrite all of these files anyway.
    """
    grant = permit.grant
    name = "" if grant.mode is Mode.READ_WRITE and not grant.users else grant.name
    return permit.subtree.top, grant.mode, frozenset(grant.users), frozenset(grant.groups), name


def _validated_member(request: pb.JoinGroup) -> pb.GroupMember:
    """Validate the joining member, and return a copy without unknown fields. Raises FsError."""
    member = request.member
    try:
        host = str(ipaddress.ip_address(member.host.partition("%")[0]))
    except ValueError:
        host = ""
    if not (NAME.fullmatch(request.name) and host and 0 < member.port < 65536):
        raise FsError(errno.EINVAL, "a member of a cache group needs a valid name, an IP address and a port")
    if len(member.key) != KEY_BYTES or member.weight > WEIGHT_MAX:
        raise FsError(errno.EINVAL, f"a member needs a key of {KEY_BYTES} bytes, and a weight of at most {WEIGHT_MAX}")
    return pb.GroupMember(key=member.key, host=host, port=member.port, weight=member.weight, seed=member.seed)


@dataclass(slots=True, eq=False)
class _Member:
    group: _Group
    stream: Stream
    entry: pb.GroupMember
    known: int  # digest of the member list that this member has, or 0
    digest: bytes  # digest of `entry`
    name: str  # name of the member's identity
    ended_s: float | None = None  # when a sweep first noticed that the stream had closed


@dataclass(slots=True, eq=False)
class _Group:
    name: str
    scope: Hashable
    members: dict[bytes, _Member] = field(default_factory=dict)  # by key
    announced: int = 0  # the digest at the last announcement
    # The keys that changed since the last announcement, each with whether it was a member then.
    changed: dict[bytes, bool] = field(default_factory=dict)
    quiet_until_s: float = 0.0
    timer: asyncio.TimerHandle | None = None


class CacheGroups:
    """The cache groups' members, during one leadership. `clock` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._settled_s = clock() + SETTLING_S
        self._is_settled = False
        self._groups: dict[tuple[str, Hashable], _Group] = {}
        self._members: dict[int, _Member] = {}  # by session

    def join(self, stream: Stream, permit: Permit, request: pb.JoinGroup) -> None:
        """Add the stream's session to a group, in place of any earlier entry. Raises FsError."""
        entry, scope = _validated_member(request), _scope(permit)
        self.drop_session(stream.session)
        group = self._groups.setdefault((request.name, scope), _Group(request.name, scope))
        if (former := group.members.get(entry.key)) is not None:
            if former.stream.ending is None:
                raise FsError(errno.EEXIST, f"another member of the cache group {request.name} has this key")
            self._remove(former)  # its session has expired
        if len(group.members) >= MEMBERS_MAX:
            raise FsError(errno.EUSERS, f"the cache group {request.name} has {MEMBERS_MAX} members already")
        _require_share(group, permit.grant.name)
        digest = hashlib.blake2b(entry.SerializeToString(), digest_size=16).digest()
        group.members[entry.key] = self._members[stream.session] = _Member(
            group, stream, entry, request.known, digest, permit.grant.name
        )
        group.changed.setdefault(entry.key, False)
        self._announce_soon(group)

    def drop_session(self, session: int) -> None:
        if (member := self._members.get(session)) is not None:
            self._remove(member)

    def of_session(self, session: int) -> tuple[str, int]:
        """The name of the session's group, and the number of its members. Empty and 0 if it has none."""
        member = self._members.get(session)
        return ("", 0) if member is None else (member.group.name, len(member.group.members))

    def sweep(self) -> None:
        """Remove members that have been disconnected for GRACE_S, and end the settling period. Call this every SWEEP_S."""
        now_s = self._clock()
        for member in [member for member in self._members.values() if member.stream.ending is not None]:
            if member.ended_s is None:
                member.ended_s = now_s
            elif now_s - member.ended_s >= GRACE_S:
                self._remove(member)
        if not self._is_settled and now_s >= self._settled_s:
            self._is_settled = True
            for group in self._groups.values():
                self._announce_soon(group)

    def end(self) -> None:
        for group in self._groups.values():
            if group.timer is not None:
                group.timer.cancel()

    def _remove(self, member: _Member) -> None:
        group, key = member.group, member.entry.key
        del self._members[member.stream.session], group.members[key]
        # Omit a member that joined and left between two announcements. Otherwise one session could flood each announcement with
        # keys.
        if not group.changed.setdefault(key, True):
            del group.changed[key]
        self._announce_soon(group)

    def _announce_soon(self, group: _Group) -> None:
        if group.timer is None:
            wait_s = max(group.quiet_until_s - self._clock(), 0)
            group.timer = asyncio.get_running_loop().call_later(wait_s, self._announce, group)

    def _announce(self, group: _Group) -> None:
        """Send the changes to the members that have the previously announced list, and the whole list to the others."""
        members, digest, full_list = group.members, _digest(group), b""
        joined = [members[key].entry for key in group.changed if key in members]
        changes = pb.GroupChange(joined=joined, left=group.changed.keys() - members.keys(), digest=digest).SerializeToString()
        for member in members.values():
            if member.known == digest or member.stream.ending is not None:
                continue
            if member.known and member.known == group.announced:
                _notify(member, changes, digest)
            elif self._is_settled or not member.known:
                full_list = full_list or _encode_full_list(group, digest)
                _notify(member, full_list, digest)
        group.announced, group.timer = digest, None
        group.changed.clear()
        group.quiet_until_s = self._clock() + min(_PAUSE_S * len(members), _PAUSE_MAX_S)
        if not members:
            del self._groups[group.name, group.scope]


def _require_share(group: _Group, name: str) -> None:
    free = MEMBERS_MAX - len(group.members)
    own_count = sum(member.name == name for member in group.members.values()) if name and free <= RESERVE else 0
    if not leaves_reserve(own_count, free, RESERVE):
        raise FsError(errno.EUSERS, f"{name} has {own_count} members in the cache group {group.name}, and others need the rest")


def _digest(group: _Group) -> int:
    """Return the digest of a group's member list.

    A sum or an XOR of the entries' digests would not do: an attacker could choose entries that cancel out, so that their
    removal would go unnoticed.
    """
    digests = sorted([member.digest for member in group.members.values()])
    return int.from_bytes(hashlib.blake2b(b"".join(digests), digest_size=8).digest())


def _encode_full_list(group: _Group, digest: int) -> bytes:
    entries = [member.entry for member in group.members.values()]
    return pb.GroupChange(whole=True, joined=entries, digest=digest).SerializeToString()


def _notify(member: _Member, change: bytes, digest: int) -> None:
    member.known = digest
    member.stream.notify(pb.Notification(group_changed=change))
    member.stream.account(len(change))
