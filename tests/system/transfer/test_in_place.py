"""The rules that decide whether an import uses an object in place or copies it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keelfs.base.workers import Workers
from keelfs.client.data.volume_store import VolumeStore
from keelfs.objects.cloud.bucket import BucketUrl
from keelfs.objects.encryption import Encryption
from keelfs.objects.foreign.bucket import ForeignBucket
from keelfs.objects.volume_settings import DataAccess, VolumeSettings
from keelfs.transfer.in_place import InPlace, Pinned
from tests.kit.stores.gate import Gate
from tests.kit.stores.lake import MIB, Lake
from tests.system.transfer.marks import only_minio

pytestmark = pytest.mark.full

Decide = Callable[..., Pinned | str]

DATA = b"x" * MIB


@pytest.fixture
def store(lake: Lake, tmp_path: Path) -> Iterator[VolumeStore]:
    with closing(VolumeStore(VolumeSettings(f"file://{tmp_path}", sources=(lake.url("open"),)))) as volume_store:
        yield volume_store


@pytest.fixture
def decide(lake: Lake, store: VolumeStore) -> Iterator[Decide]:
    """A function that returns the decision for the object open/a.

    Keyword arguments override fields of the object's listing entry, and `settings` overrides volume settings.
    """
    unused: Any = None

    def run(settings: dict[str, Any] | None = None, **overrides: Any) -> Pinned | str:
        (entry,) = next(bucket.pages())
        in_place = InPlace(bucket.place, "v", replace(VolumeSettings(""), **settings or {}), store, unused, threads)
        return asyncio.run(in_place.decide(entry._replace(**overrides)))

    lake.put("open/a", DATA, mtime="-1.25")
    with closing(ForeignBucket(BucketUrl.of(lake.url()))) as bucket, closing(Workers("transfer", 1)) as threads:
        yield run


def test_each_obstacle_to_in_place_use_is_reported_as_a_reason_to_copy(decide: Decide, gate: Gate) -> None:
    pinned = decide()
    assert isinstance(pinned, Pinned)
    assert (pinned.size, pinned.mtime_ns, pinned.reference.version) == (MIB, -1_250_000_000, "")
    assert decide({"encryption": Encryption.new(bytes(32))}) == "the volume is encrypted"
    assert decide({"data_access": DataAccess.PRESIGNED}) == "the volume uses presigned URLs"
    assert decide(size=MIB - 1) == "smaller than 1 MiB"
    assert decide(storage_class="DEEP_ARCHIVE") == "in an archive class"
    assert decide(etag="") == "no ETag identifies the contents"
    assert decide(etag="0" * 32) == "the volume's source has another object"
    assert decide(key="opener/a") == "not in a source of the volume"
    assert decide(key="open/v/chunks/0/0/1_0_9") == "the key is ambiguous, or that of a volume's object"
    gate.refuses = lambda request: "list-type" not in request.path
    assert decide() == "mounts cannot read it with these credentials"


def test_a_reference_to_a_version_survives_replacing_and_deleting_the_key(
    decide: Decide, store: VolumeStore, lake: Lake, gate: Gate
) -> None:
    lake.s3.put_bucket_versioning(Bucket=lake.name, VersioningConfiguration={"Status": "Enabled"})
    lake.put("open/a", DATA)
    by_version = decide()
    gate.refuses = lambda request: "versionId" in request.path
    by_etag = decide()
    gate.refuses = lambda request: False
    assert isinstance(by_version, Pinned)
    assert isinstance(by_etag, Pinned)
    assert by_etag.reference == by_version.reference._replace(version="")
    lake.put("open/a", b"y" * MIB)
    lake.delete("open/a")
    assert store.sources.read(by_version.reference, 0, MIB)[0] == DATA


@only_minio
def test_an_in_place_import_copies_an_object_that_a_lifecycle_rule_will_delete(decide: Decide, lake: Lake) -> None:
    rule: Any = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "open/"}, "Expiration": {"Days": 30}}
    lake.s3.put_bucket_lifecycle_configuration(Bucket=lake.name, LifecycleConfiguration={"Rules": [rule]})
    assert decide() == "a lifecycle rule will delete it"
