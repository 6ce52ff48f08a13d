"""The leader announces a truncation to the mounts that follow its file, and waits for them."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from keelfs.core.entry import SetAttrValid
from keelfs.metaserver.session import followers
from keelfs.metaserver.session.followers import Followers
from keelfs.metaserver.session.open_files import OpenFiles
from keelfs.protos import meta_pb2 as pb
from tests.kit.waiting import until

INO = 7


class Mount:
    """A session that has the file open. `sent` has the seqs of its changes that have gone to the log."""

    def __init__(self, table: Followers, session: int, *, follows: bool = True) -> None:
        self.table, self.heard, self.sent = table, [], []
        self.stream = Mock(session=session, ending=None, notify=lambda notification: self.heard.append(notification.truncation))
        table.take(self.stream, pb.Writers(followed=[INO] * follows))

    def set_attributes(self, seq: int = 1, valid: int = SetAttrValid.SIZE) -> None:
        request = pb.Request(seq=seq, setattr=pb.SetAttr(ino=INO, valid=valid))
        if not self.table.defers(self.stream, request, lambda: self.set_attributes(seq, valid)):
            self.sent.append(seq)

    def answer(self) -> None:
        self.table.take(self.stream, pb.Writers(ready=[self.heard[-1].number]))

    @property
    def is_paused(self) -> bool:
        return not self.heard[-1].is_over


def table_for(*sessions: int, is_finalized: bool = True) -> Followers:
    files = OpenFiles()
    for session in sessions:
        files.add(session, INO)
    return Followers(files, lambda: is_finalized)


async def test_a_truncation_waits_for_every_follower_and_they_wait_for_it() -> None:
    table = table_for(1, 2, 3)
    rotator, first, second = Mount(table, 1, follows=False), Mount(table, 2), Mount(table, 3)
    rotator.set_attributes()
    first.answer()
    await asyncio.sleep(0)
    assert not rotator.sent
    second.answer()
    await until(lambda: rotator.sent)
    assert [first.is_paused, second.is_paused] == [True, True]
    table.end(1, 1)
    assert [first.is_paused, second.is_paused, rotator.heard] == [False, False, []]


@pytest.mark.parametrize(
    ("sessions", "is_finalized", "valid"),
    [((1, 2), False, SetAttrValid.SIZE), ((1,), True, SetAttrValid.SIZE), ((1, 2), True, SetAttrValid.MODE)],
    ids=["before finalize", "the follower has not opened the file", "chmod"],
)
async def test_other_changes_are_not_announced(sessions: tuple[int, ...], is_finalized: bool, valid: int) -> None:
    table = table_for(*sessions, is_finalized=is_finalized)
    rotator, follower = Mount(table, 1), Mount(table, 2)
    rotator.set_attributes(valid=valid)
    assert (rotator.sent, follower.heard) == ([1], [])


async def test_two_followers_that_truncate_at_once_take_turns() -> None:
    """Each has locked the inode for its own call, so neither could answer the other's announcement."""
    table = table_for(1, 2)
    first, second = Mount(table, 1), Mount(table, 2)
    first.set_attributes()
    second.set_attributes()
    await until(lambda: first.sent)
    assert not second.sent
    table.end(1, 1)
    await until(lambda: first.heard)
    first.answer()
    await until(lambda: second.sent)


async def test_a_silent_follower_delays_one_truncation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(followers, "ANNOUNCED_S", 0.01)
    table = table_for(1, 2)
    rotator, follower = Mount(table, 1), Mount(table, 2)
    rotator.set_attributes()
    await until(lambda: rotator.sent)
    monkeypatch.setattr(followers, "ANNOUNCED_S", 3600)
    table.end(1, 1)
    follower.answer()  # too late, as from a mirror that lags
    rotator.set_attributes(2)
    await until(lambda: 2 in rotator.sent)
    table.end(1, 2)
    follower.answer()
    rotator.set_attributes(3)
    await asyncio.sleep(0)
    assert 3 not in rotator.sent


async def test_followers_go_on_if_the_truncation_never_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    table = table_for(1, 2)
    rotator, follower = Mount(table, 1), Mount(table, 2)
    rotator.set_attributes()
    monkeypatch.setattr(followers, "ANNOUNCED_S", 0.01)
    follower.answer()
    await until(lambda: not follower.is_paused)


async def test_nobody_waits_for_a_stream_that_has_ended() -> None:
    table = table_for(1, 2, 3)
    rotator, lost, follower = Mount(table, 1), Mount(table, 2), Mount(table, 3)
    rotator.set_attributes()
    follower.answer()
    table.drop_stream(lost.stream)
    await until(lambda: rotator.sent)
    table.end(1, 1)
    table.defers(rotator.stream, pb.Request(seq=2, setattr=pb.SetAttr(ino=INO, valid=SetAttrValid.SIZE)), lambda: None)
    table.drop_stream(rotator.stream)
    assert not follower.is_paused


async def test_followers_go_on_if_the_truncation_is_withdrawn() -> None:
    table = table_for(1, 2)
    rotator, follower = Mount(table, 1), Mount(table, 2)
    table.defers(rotator.stream, pb.Request(id=5, seq=1, setattr=pb.SetAttr(ino=INO, valid=SetAttrValid.SIZE)), lambda: None)
    table.withdraw(rotator.stream, [4])
    assert follower.is_paused
    table.withdraw(rotator.stream, [5])
    assert not follower.is_paused
