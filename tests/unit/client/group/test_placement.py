"""Cache group logic that needs no connection: block placement, relay trees and options."""

from __future__ import annotations

import random
from collections import Counter
from pathlib import Path

import pytest

from keelfs.base.errors import ClientError
from keelfs.client.blocks.memory import BlockMemory, BlockRef
from keelfs.client.group.memory import MemoryShare
from keelfs.client.group.placement import BlockPlacement, CacheMember
from keelfs.client.group.relay import FANOUT, Lingering, Wave
from keelfs.client.group.settings import GroupSettings, seed_of
from keelfs.client.volume_url import Address

BLOCKS = [BlockRef(number // 16 + 1, number % 16, 1) for number in range(6000)]


def members(*weights: int) -> list[CacheMember]:
    return [CacheMember(bytes([at]), "", 1, weight, random.Random(at).getrandbits(64)) for at, weight in enumerate(weights)]


def owners(group: list[CacheMember]) -> list[CacheMember]:
    placement = BlockPlacement(group)
    return [placement.ranked(ref)[0] for ref in BLOCKS]


def test_placement_is_proportional_to_weight_and_independent_of_member_order() -> None:
    group = members(10, 10, 20, 60, 0)
    shares = Counter(owners(group))
    assert [shares[member] / len(BLOCKS) for member in group] == pytest.approx([0.1, 0.1, 0.2, 0.6, 0], rel=0.12)
    assert owners(group[::-1]) == owners(group)
    assert BlockPlacement(members(0)).ranked(BLOCKS[0]) == ()


def test_adding_a_member_moves_only_its_own_share_of_blocks() -> None:
    eight = members(*[1] * 8)
    moved = [(ref, old, new) for ref, old, new in zip(BLOCKS, owners(eight[:7]), owners(eight), strict=True) if old != new]
    assert len(moved) / len(BLOCKS) == pytest.approx(1 / 8, rel=0.12)
    assert all(BlockPlacement(eight).ranked(ref)[:2] == (eight[7], old) for ref, old, _ in moved)


def test_a_thousand_members_form_a_shallow_relay_tree() -> None:
    wave, depths, children = Wave(0.0), {}, Counter[bytes | None]()
    for key in (number.to_bytes(2) for number in range(1000)):
        relay = wave.relay_for(key)
        wave.sending += relay is None
        depths[key] = 1 if relay is None else depths[relay] + 1
        children[relay] += 1
    assert (max(children.values()), max(depths.values())) == (FANOUT, 5)


async def test_the_limit_on_lingering_blocks_does_not_evict_a_running_transfer() -> None:
    lingering, refs = Lingering[int](MemoryShare(100, BlockMemory(1000))), [BlockRef(number, 0, 50) for number in range(4)]
    for ref in refs:
        lingering.begin(ref, ref.slice)
    for ref in refs[1:]:
        lingering.end(ref, ref.slice, keep=True)
    assert [lingering.get(ref) for ref in refs] == [0, None, 2, 3]


def test_a_cache_group_member_keeps_its_placement_seed_across_restarts(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    assert seed_of(tmp_path, "/a") == seed_of(tmp_path, "/a")
    assert len({seed_of(tmp_path, "/a"), seed_of(tmp_path, "/b"), seed_of(tmp_path / "other", "/a")}) == 3


def test_the_cache_group_seed_is_not_written_through_a_symlink(tmp_path: Path) -> None:
    (tmp_path / "group-seed").symlink_to(tmp_path / "nologin")
    seed_of(tmp_path, "/a")
    assert not (tmp_path / "nologin").exists()


def test_group_options_are_parsed_and_validated() -> None:
    def parse(name: str, weight: int | None, listen: str, cache_bytes: int, timeout_s: float = 2) -> GroupSettings | None:
        return GroupSettings.from_options(name, weight, listen, timeout_s, cache_bytes)

    assert parse("", None, "", 1) is None
    assert parse("g", None, "", 1) == GroupSettings("g", 1, None, 2, 16, 0.2)
    assert parse("g", None, "[::1]", 0) == GroupSettings("g", 0, Address("::1", 0), 2, 16, 0.2)
    assert parse("g", 0, "h:7", 1 << 40, 10) == GroupSettings("g", 0, Address("h", 7), 10, 80, 1)
    for invalid_args in (("", 1, "", 1), ("", None, "h", 1), ("a/b", None, "", 1), ("g", 1, "", 0), ("g", 1, "", 1, 0)):
        with pytest.raises(ClientError):
            parse(*invalid_args)
