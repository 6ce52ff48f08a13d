"""The store records who owns its objects, however the URL of the store is spelled."""

from __future__ import annotations

from pathlib import Path

import pytest

from keelfs.objects import ownership, sharing
from keelfs.objects.object_store import ObjectStore, ObjectStoreError
from keelfs.objects.ownership import NotOwner, Owner, OwnerId
from keelfs.objects.stores import open_store
from tests.kit.stores.memory_store import MemoryStore

OWNER = Owner("c1", "u1", "docs", "127.0.0.1:1", "here", 5)


@pytest.fixture
def store(tmp_path: Path) -> ObjectStore:
    return open_store(f"file://{tmp_path}/a/obj")


@pytest.mark.parametrize("spelling", ["a/obj/", "a/../a/obj", "a//obj", "link", "%61/obj"])
def test_different_urls_of_one_directory_are_recognized_as_the_same_store(
    store: ObjectStore, tmp_path: Path, spelling: str
) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "a" / "obj")
    other = open_store(f"file://{tmp_path}/{spelling}", create=False)
    assert ownership.same_place(store, other)
    assert ownership.same_place(other, store)
    assert not ownership.same_place(store, open_store(f"file://{tmp_path}/a/obj2"))
    assert list(store.list("")) == []


def test_only_the_volume_that_owns_the_objects_may_delete_them(store: ObjectStore) -> None:
    assert ownership.deletable_above(store, "docs", OwnerId("c2", "u2")) == 0  # there is no owner or sharing record yet
    ownership.write(store, "docs", OWNER)
    sharing.declare(store, "docs", "ab", 7)
    assert ownership.read(store, "docs") == OWNER
    assert ownership.deletable_above(store, "docs", OwnerId("c1", "u1")) == 7
    assert ownership.deletable_above(store, "docs", OwnerId("", "u1")) == 7
    for other in (OwnerId("c1", "u2"), OwnerId("c2", "u1")):
        with pytest.raises(NotOwner, match=r"below docs/ belong to volume 'docs' of cluster c1 at 127\.0\.0\.1:1"):
            ownership.deletable_above(store, "docs", other)


@pytest.mark.parametrize("raw", [b"", b"[]", b"{}", b"\xff", b'{"cluster": 1}', b"[" * 20_000])
@pytest.mark.usefixtures("deep_recursion")
def test_an_unreadable_owner_record_prevents_all_deletions(store: ObjectStore, raw: bytes) -> None:
    store.put(ownership.record_key("docs"), [raw])
    with pytest.raises(ObjectStoreError, match="the owner of the objects is unknown"):
        ownership.deletable_above(store, "docs", OwnerId("c1", "u1"))


def test_one_corrupt_read_of_the_owner_record_does_not_make_the_volume_foreign(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a single corrupt response made a mount refuse writes with EROFS."""
    store, owner_id = MemoryStore(), ownership.OwnerId("cluster", "uuid")
    ownership.write(store, "v", ownership.Owner(*owner_id))
    record = bytes(store.get(ownership.record_key("v")))
    answers = [record, record.replace(b"uuid", b"uuie")]
    monkeypatch.setattr(store, "get", lambda *_: answers.pop())
    with pytest.raises(ObjectStoreError, match="differ"):
        ownership.owners(store, ["v"], owner_id)
