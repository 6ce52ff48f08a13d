"""The leader's table of cache group members, tested with unconnected streams and a fake clock."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from keelfs.core.access.grant import Grant, Mode, Role
from keelfs.core.errors import FsError
from keelfs.metaserver.data.cache_groups import GRACE_S, SETTLING_S, CacheGroups
from keelfs.metaserver.session.endings import GONE
from keelfs.metaserver.session.streams import Stream
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.bare_stream import bare_stream
from tests.kit.waiting import let_pass_async


def entry(number: int) -> pb.GroupMember:
    return pb.GroupMember(key=number.to_bytes(32), host="10.0.0.1", port=1 + number, weight=1, seed=number)


def take_announcements(stream: Stream) -> list[pb.GroupChange]:
    notes = [note for raw in stream.gather() for note in pb.ServerFrame.FromString(raw).notifications]
    return [pb.GroupChange.FromString(note.group_changed) for note in notes]


class Leader:
    def __init__(self) -> None:
        self.now_s = 0.0
        self.groups = CacheGroups(lambda: self.now_s)

    def join(self, number: int, known: int = 0, top: int = 1, name: str = "g", member: Any = None, **grant: Any) -> Stream:
        stream = bare_stream(session=number)
        permit: Any = SimpleNamespace(grant=Grant(grant.pop("who", "a"), Role.MOUNT, **grant), subtree=SimpleNamespace(top=top))
        self.groups.join(stream, permit, pb.JoinGroup(name=name, member=member or entry(number), known=known))
        return stream

    async def announce(self, after_s: float = 2.0) -> None:
        """Let pending announcements be sent, then advance the fake clock by `after_s`."""
        await let_pass_async(0.001, "their timers are due before this one")
        self.now_s += after_s


@pytest.mark.full
async def test_cache_group_members_are_sent_only_membership_changes_even_after_a_failover() -> None:
    leader = Leader()
    streams = [leader.join(number) for number in range(1000)]
    await leader.announce()
    [whole] = take_announcements(streams[0])
    assert len(whole.joined) == 1000
    for stream in streams:
        stream.drop_unsent()
    leader.groups.sweep()
    await leader.announce()
    assert not any(stream.backlog_bytes for stream in streams)

    leader.groups.drop_session(999)
    leader.join(1000)
    await leader.announce()
    [change] = take_announcements(streams[0])
    assert (change.whole, list(change.joined), list(change.left)) == (False, [entry(1000)], [entry(999).key])

    successor, streams = Leader(), []
    for half in (range(500), (*range(500, 999), 1000)):
        streams += [successor.join(number, change.digest) for number in half]
        await successor.announce(SETTLING_S / 2)
    successor.groups.sweep()
    await successor.announce()
    assert not any(stream.backlog_bytes for stream in streams)


async def test_a_new_leader_drops_members_that_do_not_return() -> None:
    leader = Leader()
    old, new = leader.join(1, known=7), leader.join(2)
    await leader.announce(SETTLING_S)
    assert (len(take_announcements(old)), len(take_announcements(new))) == (0, 1)
    leader.groups.sweep()
    await leader.announce()
    assert [(change.whole, len(change.joined)) for change in take_announcements(old)] == [(True, 2)]


async def test_a_disconnected_member_is_removed_unless_it_returns_in_time() -> None:
    leader = Leader()
    witness, returning, gone = (leader.join(number) for number in range(3))
    await leader.announce()
    [whole] = take_announcements(witness)
    returning.end(GONE)
    gone.end(GONE)
    leader.groups.sweep()
    leader.join(1, whole.digest)
    await leader.announce(GRACE_S)
    assert take_announcements(witness) == []
    leader.groups.sweep()
    await leader.announce()
    assert [list(change.left) for change in take_announcements(witness)] == [[entry(2).key]]


async def test_a_member_cannot_take_the_key_of_another_to_hide_its_own_revocation() -> None:
    leader = Leader()
    victim, _ = leader.join(1), leader.join(2)
    await leader.announce()
    take_announcements(victim)
    with pytest.raises(FsError, match="has this key"):
        leader.join(3, member=entry(1))
    leader.groups.drop_session(2)
    await leader.announce()
    assert [list(change.left) for change in take_announcements(victim)] == [[entry(2).key]]
    victim.end(GONE)
    leader.join(3, member=entry(1))  # the same process with a new session
    assert (leader.groups.of_session(1), leader.groups.of_session(3)) == (("", 0), ("g", 1))


async def test_a_revocation_is_announced_even_if_the_membership_digest_is_unchanged() -> None:
    leader = Leader()
    victim = leader.join(0)
    await leader.announce()
    digest = take_announcements(victim)[0].digest
    basis: dict[int, tuple[int, set[int]]] = {}  # Gaussian elimination, over what each entry changes in the digest
    for number in range(1, 66):
        leader.join(number)
        await leader.announce()
        before, digest = digest, take_announcements(victim)[0].digest
        rest, chosen = before ^ digest, {number}
        while rest.bit_length() in basis:
            other, others = basis[rest.bit_length()]
            rest, chosen = rest ^ other, chosen ^ others
        if not rest:
            break
        basis[rest.bit_length()] = rest, chosen
    for number in chosen:
        leader.groups.drop_session(number)
    await leader.announce()
    assert [set(change.left) for change in take_announcements(victim)] == [{entry(number).key for number in chosen}]


async def test_a_session_that_keeps_changing_its_key_does_not_inflate_announcements() -> None:
    leader = Leader()
    witness, _ = leader.join(0), leader.join(1)
    await leader.announce()
    take_announcements(witness)
    for number in range(2, 100):
        leader.join(1, member=entry(number))
    await leader.announce()
    assert [(list(change.joined), list(change.left)) for change in take_announcements(witness)] == [
        ([entry(99)], [entry(1).key])
    ]


READER: dict[str, Any] = {"mode": Mode.READ_ONLY}
USER: dict[str, Any] = {"users": (1,), "groups": (1,)}


@pytest.mark.parametrize(
    ("first", "second", "share"),
    [
        ({}, {"who": "b"}, True),
        (READER, READER, True),
        (USER, USER, True),
        ({}, {"name": "other"}, False),
        ({}, {"top": 2}, False),
        ({}, READER, False),
        (READER, READER | {"who": "b"}, False),
        (READER, {"mode": Mode.APPEND_ONLY}, False),
        (USER, USER | {"who": "b"}, False),
        (USER, USER | {"users": (2,)}, False),
        (USER, USER | {"groups": (2,)}, False),
    ],
)
async def test_only_sessions_that_may_trust_each_other_share_a_group(
    first: dict[str, Any], second: dict[str, Any], share: bool
) -> None:
    leader = Leader()
    leader.join(1, **first)
    leader.join(2, **second)
    await leader.announce()
    assert leader.groups.of_session(1) == ("g", 2 if share else 1)


@pytest.mark.parametrize("wrong", [{"key": b"short"}, {"host": "example.org"}, {"port": 1 << 16}, {"weight": 1 << 31}])
async def test_an_invalid_member_is_refused(wrong: dict[str, Any]) -> None:
    member = entry(1)
    member.MergeFrom(pb.GroupMember(**wrong))
    with pytest.raises(FsError, match="a member"):
        Leader().join(1, member=member)


async def test_one_identity_cannot_fill_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.metaserver.data.cache_groups.MEMBERS_MAX", 100)
    leader = Leader()
    for number in range(1, 37):
        leader.join(number)
    with pytest.raises(FsError, match="others need the rest"):
        leader.join(37)
    leader.join(38, who="other")
