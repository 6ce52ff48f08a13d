"""A volume is only created if its name is free, both in the cluster and in the store."""

from __future__ import annotations

import errno
import json
from pathlib import Path

import pytest

from keelfs.admin.volume.formatting import create_volume
from keelfs.base.errors import ClientError
from keelfs.client.assembly import cache_identity
from keelfs.objects.layout import ObjectNames, object_key
from keelfs.objects.purge import purge_volume
from keelfs.objects.stores import open_store
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import admin_pb2, changelog_pb2
from tests.kit.real.cluster import DURABILITY


class Volumes:
    """A fake of the admin calls that `create_volume` needs."""

    def __init__(self, *names: str) -> None:
        self.names = list(names)

    def volume(self, name: str) -> admin_pb2.Volume:
        if name not in self.names:
            raise ClientError(f"there is no volume {name}", errno=errno.ENOENT)
        return admin_pb2.Volume(name=name)

    def create_volume(self, name: str, settings_json: str, *, uid: int, gid: int, mode: int, group: int) -> admin_pb2.Volume:
        if name in self.names:
            raise ClientError(f"volume {name} exists")
        self.names.append(name)
        return admin_pb2.Volume(name=name, settings_json=settings_json)

    def members(self) -> admin_pb2.MembersReply:
        return admin_pb2.MembersReply(cluster_id="c1")

    def mirror_status(self) -> changelog_pb2.MirrorStatusReply:
        return changelog_pb2.MirrorStatusReply()


@pytest.fixture
def store(tmp_path: Path) -> str:
    return f"file://{tmp_path}/objects"


def put(store: str, volume: str) -> None:
    object_store = open_store(store)
    object_store.put(object_key(volume, 1, 0, 4), [b"data"])
    object_store.close()


def make(cluster: Volumes, name: str, store: str) -> admin_pb2.Volume:
    return create_volume(cluster, name, {"store": store})  # type: ignore[arg-type]  # a fake client


def test_a_volume_can_be_created_on_an_empty_store_and_beside_other_volumes(store: str) -> None:
    cluster = Volumes()
    assert json.loads(make(cluster, "home", store).settings_json) == {"store": store, "durability": DURABILITY}
    put(store, "home")
    assert make(cluster, "hom", store).name == "hom"
    assert make(cluster, "home2", store).name == "home2"


def test_a_volume_is_not_created_over_another_clusters_objects(store: str) -> None:
    put(store, "home")
    cluster = Volumes("other")
    with pytest.raises(
        ClientError, match=r"already holds objects below home/.*may only be stopped.*another name.*keelfs volume destroy"
    ) as caught:
        make(cluster, "home", store)
    assert store in str(caught.value)
    assert cluster.names == ["other"]
    purge_volume(store, ObjectNames("home"))
    assert make(cluster, "home", store).name == "home"


def test_an_existing_volume_is_reported_without_touching_the_store(store: str, tmp_path: Path) -> None:
    with pytest.raises(ClientError, match="volume 'home' exists already; mount it"):
        make(Volumes("home"), "home", store)
    assert not (tmp_path / "objects").exists()


def test_a_volume_is_not_created_on_a_broken_store(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("no directory")
    with pytest.raises(ClientError, match="object store does not work"):
        make(Volumes(), "home", f"file://{tmp_path}/file")


def test_a_recreated_volume_has_a_different_cache_identity() -> None:
    first, second = (VolumeSettings.parse(f'{{"store": "s3://b/p", "uuid": "{uuid}"}}') for uuid in ("u1", "u2"))
    assert cache_identity(first, 1) != cache_identity(second, 1)
    old = VolumeSettings.parse('{"store": "s3://b/p"}')
    assert cache_identity(old, 1) != cache_identity(old, 2)
