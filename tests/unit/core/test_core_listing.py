"""Paged listings of a directory that changes concurrently: an entry that exists throughout is listed exactly once."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.core import entry as e
from keelfs.core import reads
from keelfs.core.entry import ROOT
from keelfs.core.listing_position import ListingPosition
from tests.kit.budget import Budget
from tests.kit.core.core_world import DictTxn, World

pytestmark = pytest.mark.full

NAMES = [b"n%d" % number for number in range(12)]
ACTIONS = ["create", "unlink", "within", "away", "back", "swap", "replace", "replace from outside", "whiteout"]
CHANGE = st.tuples(st.sampled_from(ACTIONS), st.sampled_from(NAMES), st.sampled_from(NAMES))


@pytest.mark.budget(full_s=5)
def test_a_paged_listing_returns_each_stable_entry_exactly_once(budget: Budget) -> None:
    @given(
        start=st.sets(st.sampled_from(NAMES)),
        rounds=st.lists(st.tuples(st.integers(1, 4), st.lists(CHANGE, max_size=5)), min_size=1, max_size=20),
    )
    @settings(max_examples=40)
    def check(start: set[bytes], rounds: list[tuple[int, list[tuple[str, bytes, bytes]]]]) -> None:
        world = World(txn=DictTxn())
        other = world.do(e.MkDir(world.root, b"other", 0o755, 0, ROOT)).inode
        directory = world.do(e.MkDir(world.root, b"where", 0o755, 0, ROOT)).inode
        assert other is not None
        assert directory is not None
        for name in sorted(start):
            world.do(e.Create(directory.ino, name, 0o644, 0, False, ROOT))
        stable_names = names_of(world, directory.ino)
        listed_names: list[bytes] = []
        cookies: list[int] = []
        after, eof = 0, False
        for limit, changes in rounds:
            page = reads.readdir(world.txn, directory.ino, after, limit)
            listed_names += [entry.name for entry in page.entries]
            cookies += [entry.cookie for entry in page.entries]
            after = cookies[-1] if cookies else 0
            eof = page.eof
            if eof:
                break
            for change in changes:
                disturb(world, directory.ino, other.ino, *change)
                stable_names &= names_of(world, directory.ino)
        if not eof:
            listed_names += [entry.name for entry in reads.readdir(world.txn, directory.ino, after, 1000).entries]
        assert cookies == sorted(set(cookies))
        for name in stable_names:
            assert listed_names.count(name) == 1, f"{name!r} was seen {listed_names.count(name)} times"

    budget.run_property(check)


def disturb(world: World, directory: int, other: int, action: str, name: bytes, name2: bytes) -> None:
    ops: dict[str, e.Op] = {
        "create": e.Create(directory, name, 0o644, 0, True, ROOT),
        "unlink": e.Unlink(directory, name, ROOT),
        "within": e.Rename(directory, name, directory, name2, e.RENAME_NOREPLACE, ROOT),
        "away": e.Rename(directory, name, other, name, 0, ROOT),
        "back": e.Rename(other, name, directory, name2, e.RENAME_NOREPLACE, ROOT),
        "swap": e.Rename(directory, name, other, name2, e.RENAME_EXCHANGE, ROOT),
        "replace": e.Rename(directory, name, directory, name2, 0, ROOT),
        "replace from outside": e.Rename(other, name, directory, name2, 0, ROOT),
        "whiteout": e.Rename(directory, name, directory, name2, e.RENAME_WHITEOUT, ROOT),
    }
    world.do(ops[action])


def names_of(world: World, ino: int) -> set[bytes]:
    return {entry.name for entry in reads.readdir(world.txn, ino, 0, 1000).entries}


@given(st.lists(st.sampled_from(NAMES), min_size=1, max_size=8, unique=True), st.integers(1, 5))
def test_a_file_renamed_within_its_directory_is_listed_once(names: list[bytes], limit: int) -> None:
    """All files are renamed after each page, so they are compared by inode number."""
    world = World(txn=DictTxn())
    inos = {world.do(e.Create(world.root, name, 0o644, 0, True, ROOT)).inode for name in names}
    listed_inos: list[int] = []
    after, eof, turn = 0, False, 0
    while not eof:
        page = reads.readdir(world.txn, world.root, after, limit)
        listed_inos += [entry.dentry.ino for entry in page.entries]
        after = page.entries[-1].cookie if page.entries else after
        eof = page.eof
        turn += 1
        for name in sorted(names_of(world, world.root)):
            world.do(e.Rename(world.root, name, world.root, b"%d-%s" % (turn, name[-3:]), e.RENAME_NOREPLACE, ROOT))
    assert sorted(listed_inos) == sorted(inode.ino for inode in inos if inode is not None)


def test_a_replaced_name_keeps_its_place() -> None:
    world = World()
    for name in (b"a", b"b", b"new"):
        world.do(e.Create(world.root, name, 0o644, 0, True, ROOT))
    world.do(e.Rename(world.root, b"new", world.root, b"a", 0, ROOT))
    assert [entry.name for entry in reads.readdir(world.txn, world.root, 0, 10).entries] == [b"a", b"b"]


@pytest.mark.parametrize("width", range(2, 62))
def test_a_position_keeps_its_cookie_and_never_shortens_the_listing(width: int) -> None:
    for last in (1 << (width - 1), (1 << (width - 1)) + 1, (1 << width) - 1):
        for after in (0, 1, last - 1, last):
            number = ListingPosition(after, last).encode()
            decoded = ListingPosition.decode(number)
            assert 0 < number < 1 << 63
            assert (decoded.after, decoded.encode()) == (after, number)
            assert decoded.last == last if width < 32 else decoded.last >= last


@given(st.integers(0, 2**64 - 1))
def test_any_offset_is_a_position_that_can_be_encoded(offset: int) -> None:
    _, last = ListingPosition.decode(offset)
    assert ListingPosition(last, last).encode() < 1 << 63
