"""Purging a destroyed volume: which objects remain in its store."""

from __future__ import annotations

from pathlib import Path

from keelfs.objects import ownership, sharing
from keelfs.objects.layout import ObjectNames, Origin, object_key
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.purge import purge_volume


def test_a_destroyed_volume_leaves_shared_data_in_place(tmp_path: Path) -> None:
    store = LocalDir(tmp_path)
    for prefix in ("v", "old", "other"):
        for number in (1, 2):
            store.put(object_key(prefix, number, 0, 1), [b"x"])
    sharing.declare(store, "old", "aa", 1)
    for prefix in ("v", "old"):
        ownership.write(store, prefix, ownership.Owner("c1", "bb"))
    sharing.declare(store, "other", "bb", 2)
    names = ObjectNames("v", {1: Origin("old", True), 2: Origin("other", False)})
    assert purge_volume(store.url, names, "bb") == 5
    remaining = [object_key("old", 1, 0, 1), "old/shared/aa_1", object_key("other", 1, 0, 1), object_key("other", 2, 0, 1)]
    assert [info.key for info in store.list("")] == remaining


def test_a_purge_keeps_adopted_data_that_backups_still_need(tmp_path: Path) -> None:
    store = LocalDir(tmp_path)
    store.put(object_key("lost", 1, 0, 1), [b"x"])
    sharing.declare(store, "lost", "0123456789abcdef", sharing.EVERY_SLICE)
    before = list(store.list(""))
    store.put(object_key("v", 1, 0, 1), [b"x"])
    assert purge_volume(store.url, ObjectNames("v", {1: Origin("lost", True)}), "bb") == 1
    assert list(store.list("")) == before


def test_a_purge_skips_another_store_nested_below_the_prefix_of_the_volume(tmp_path: Path) -> None:
    store = LocalDir(tmp_path)
    for key in ("v/_backups/clusters/a", "v/safe/_backups/clusters/a", object_key("v/w", 1, 0, 1), "v/w/shared/owner"):
        store.put(key, [b"x"])
    before = list(store.list(""))
    store.put(object_key("v", 1, 0, 1), [b"x"])
    assert (purge_volume(store.url, ObjectNames("v"), "bb"), list(store.list(""))) == (1, before)
