"""Listings in name order match a sorted list of random names, in the live tree and in snapshots, from any start key."""

from __future__ import annotations

import json
import random

import pytest

from keelfs.core import entry as e
from keelfs.core import name_order, reads
from keelfs.core.entry import ROOT
from keelfs.core.snapshots import view
from keelfs.core.snapshots.namespace import WithSnapshots, list_of
from tests.kit.budget import Budget
from tests.kit.core.core_world import DictTxn, World

#: Bytes that sort before and after the slash, and one that is not UTF-8.
LETTERS = b"\x01-.0a\xff"


def new_world(**settings: int) -> World:
    return World(json.dumps(settings), DictTxn())


def pages(world: World, ino: int, start: bytes = b"", limit: int = 1000) -> list[tuple[list[bytes], bytes]]:
    """Return, for each page, its sort keys (names, with a slash after directories) and the start key of the next page."""
    txn, all_pages, eof = WithSnapshots(world.txn), [], False
    while not eof:
        page, following = name_order.page(txn, *reads.listable(txn, ino, ROOT), start, limit, True)
        assert len(page.entries) <= limit
        assert page.eof or following > start
        assert all(entry.inode == reads.lookup(txn, ino, entry.name) for entry in page.entries)
        all_pages.append(([entry.name + b"/" * entry.inode.is_dir for entry in page.entries], following))
        start, eof = following, page.eof
    return all_pages


def listed(world: World, ino: int, start: bytes = b"", limit: int = 1000) -> list[bytes]:
    return [place for places, _ in pages(world, ino, start, limit) for place in places]


def snapshot(world: World, name: bytes) -> int:
    assert not world.do(e.CreateSnapshot(world.root, name, ROOT)).errno
    return reads.lookup(WithSnapshots(world.txn), list_of(world.root), name).ino


def check_random_pages(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_order, "SKIPPED_MAX", 2 + seed % 3)
    monkeypatch.setattr(view, "_SKIPPED_MAX", seed % 4)
    rng, world, live = random.Random(seed), new_world(), dict[bytes, bytes]()
    models = {list_of(world.root): list[bytes]()}
    for name in (b"s", b"s-", b"s0", b"s-1"):
        models[snapshot(world, name)] = sorted(live.values())
        models[list_of(world.root)] = sorted([*models[list_of(world.root)], name + b"/"])
        for _ in range(60):
            name = b"a" * rng.choice([1, 1, 1, 253]) + bytes(rng.choices(LETTERS, k=rng.randrange(3)))
            if name in live:
                op = (e.Unlink if live.pop(name) == name else e.RmDir)(world.root, name, ROOT)
            elif rng.random() < 0.5:
                live[name], op = name + b"/", e.MkDir(world.root, name, 0o755, 0, ROOT)
            else:
                live[name], op = name, e.MkNod(world.root, name, 0o100644, 0, 0, ROOT)
            assert not world.do(op).errno
    models[world.root] = sorted(live.values())
    for ino, places in models.items():
        assert listed(world, ino, limit=1) == places
        for _ in range(25):
            start = rng.choice([*places, *live, b"", b".snapshots"]) + bytes(rng.choices(LETTERS + b"/\0", k=2))
            start = (start + b"\xff" * 600)[: rng.choice([len(start) - 2, len(start) - 1, len(start), 600])]
            limit = rng.choice([3, 1000])
            assert listed(world, ino, start, limit) == [place for place in places if place >= start], (start, limit)


@pytest.mark.full
@pytest.mark.budget(full_s=5)
def test_name_order_pages_match_a_sorted_list(budget: Budget, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in budget.seeds():
        check_random_pages(seed, monkeypatch)


def test_trash_and_snapshots_are_hidden_from_name_order_listings_but_listable() -> None:
    world = new_world(trash_days=1)
    for name in (b"b", b"a", b"kept"):
        world.do(e.MkNod(world.root, name, 0o100644, 0, 0, ROOT))
    for name in (b"b", b"a"):
        world.do(e.Unlink(world.root, name, ROOT))
    for ino in (snapshot(world, b"s"), world.root):
        for start in (b"", b".snapshots", b".snapshots/", b".trash", b".trash-"):
            assert listed(world, ino, start) == [b"kept"]
    path = ".trash/"
    while len(names := listed(world, world.resolve(path), limit=1)) == 1:
        path += names[0].decode()
    assert names == sorted(entry.name for entry in reads.readdir(world.txn, world.resolve(path), 0, 9).entries) != []


@pytest.mark.parametrize("others", ["younger", "of an older snapshot"])
def test_a_snapshot_page_skips_a_bounded_number_of_hidden_names_and_leaks_none(
    others: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(name_order, "SKIPPED_MAX", 2)
    world, names = new_world(), [b"%03d-secret" % number for number in range(60)]
    world.do(e.MkNod(world.root, b"z", 0o100644, 0, 0, ROOT))
    ino = snapshot(world, b"first")
    for name in names:
        world.do(e.MkNod(world.root, name, 0o100644, 0, 0, ROOT))
    if others != "younger":
        snapshot(world, b"older")
        for name in names:
            world.do(e.Unlink(world.root, name, ROOT))
        ino = snapshot(world, b"newer")
        world.do(e.MkNod(world.root, b"zz", 0o100644, 0, 0, ROOT))
    all_pages = pages(world, ino)
    assert len(all_pages) >= 4
    assert [place for places, _ in all_pages for place in places] == [b"z"]
    assert not any(b"-" in following for _, following in all_pages)
