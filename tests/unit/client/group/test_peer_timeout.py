"""How long a read waits for other members, tested with a fake clock and a timeout of 2 s."""

from __future__ import annotations

import pytest

from keelfs.client.blocks.memory import BlockRef
from keelfs.client.group.peer_timeout import PeerTimeout
from keelfs.client.group.placement import CacheMember
from keelfs.client.group.settings import GroupSettings

REF, OWNER = BlockRef(1, 0, 1), CacheMember(b"", "", 0, 1, 0)


class Reader:
    def __init__(self) -> None:
        self.now_s, self.blamed = 0.0, list[CacheMember]()
        self.peer_timeout = PeerTimeout(GroupSettings("g", 1, None, 2, 16, 0.2), lambda: self.now_s, self.blamed.append)

    def fetch(self, seconds: float) -> None:
        with self.peer_timeout.own_fetch(REF):
            self.now_s += seconds


@pytest.mark.parametrize(("store_s", "wait_s"), [(0.05, 2), (1, 2), (3, 6), (30, 16)])
def test_the_peer_timeout_is_extended_only_while_fetches_by_the_reader_itself_are_slow(store_s: float, wait_s: float) -> None:
    reader = Reader()
    assert reader.peer_timeout.due_s(0) == 2
    reader.fetch(store_s)
    reader.fetch(0.01)
    assert reader.peer_timeout.due_s(0) == wait_s
    reader.now_s += 16
    assert reader.peer_timeout.due_s(0) == 2


def test_the_peer_timeout_grows_while_a_slow_store_fetch_is_in_progress() -> None:
    reader = Reader()
    with reader.peer_timeout.own_fetch(REF):
        for reader.now_s in (2, 4, 8):
            assert reader.peer_timeout.due_s(0) == 2 * reader.now_s


def test_a_slow_cache_member_is_blamed_only_if_the_store_is_faster() -> None:
    reader = Reader()
    reader.peer_timeout.suspect(REF, OWNER, 2)
    reader.fetch(1.9)
    reader.peer_timeout.suspect(REF, OWNER, 2)
    with pytest.raises(TimeoutError), reader.peer_timeout.own_fetch(REF):
        raise TimeoutError
    reader.fetch(0.05)
    assert not reader.blamed
    reader.peer_timeout.suspect(REF, OWNER, 2)
    reader.fetch(0.05)
    assert reader.blamed == [OWNER]


def test_the_read_ahead_timeout_starts_when_a_program_needs_the_block() -> None:
    """Otherwise the readers of a busy group would turn to the store although no program waits."""
    reader = Reader()
    with reader.peer_timeout.read_ahead(REF):
        with reader.peer_timeout.read_ahead(REF):
            reader.now_s = 5  # another piece of the block has arrived
        assert (reader.peer_timeout.due_s(0, REF), reader.peer_timeout.due_s(0)) == (5.25, 2)
        assert reader.peer_timeout.due_s(-11, REF) == 5
        reader.peer_timeout.needed(REF)
        reader.now_s = 6
        reader.peer_timeout.needed(REF)
        assert reader.peer_timeout.due_s(0, REF) == 7
    assert reader.peer_timeout.due_s(0, REF) == 2
