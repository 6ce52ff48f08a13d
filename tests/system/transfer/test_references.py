"""References: their format, and what a client reads for one, even if it is forged (invariant A6)."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keelfs.base.clock import LoopClock
from keelfs.base.errors import FsError
from keelfs.base.workers import Workers
from keelfs.client.blocks.memory import BlockMemory, BlockRef
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.blocks.store_requests import StoreRequests
from keelfs.client.blocks.store_tier import StoreTier
from keelfs.client.data.block_source import BlockSource
from keelfs.client.data.volume_store import VolumeStore
from keelfs.objects import block
from keelfs.objects.block import SEGMENT_BYTES, BlockCorrupt, BlockId
from keelfs.objects.codec import Codec
from keelfs.objects.foreign import reference
from keelfs.objects.foreign.reference import Reference
from keelfs.objects.layout import object_key
from keelfs.objects.object_store import ObjectDenied, ObjectMissing, ObjectStoreError
from keelfs.objects.volume_settings import VolumeSettings
from tests.kit.stores.gate import Gate
from tests.kit.stores.lake import MIB, Lake
from tests.system.transfer.marks import only_moto

BLOCK = BlockId("uuid", 7, 0, MIB)
KEY = object_key("v", 7, 0, MIB)
DATA = os.urandom(MIB + 100)
SAMPLE = Reference("bucket", "a/é", "etag", "version", 5)


def test_a_reference_belongs_to_one_block_and_any_damage_is_noticed() -> None:
    data = reference.encode(SAMPLE, BLOCK)
    assert reference.parse(data, BLOCK) == SAMPLE
    for other in (BLOCK._replace(volume="other"), BLOCK._replace(slice=8), BLOCK._replace(number=1), BLOCK._replace(size=9)):
        assert reference.parse(data, other) is None
    for offset in range(len(data)):
        with pytest.raises(BlockCorrupt):
            reference.check(data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :], BLOCK)
    with pytest.raises(BlockCorrupt, match="reference"):
        block.check(data, BLOCK)  # a cache or a cache group member must not serve a reference as a block


@pytest.mark.parametrize("wrong", [{"offset": -1}, {"offset": 1.5}, {"etag": ""}, {"key": ["a"]}, {"version": None}])
def test_a_reference_with_invalid_fields_is_rejected(wrong: dict[str, Any]) -> None:
    assert reference.parse(reference.encode(SAMPLE._replace(**wrong), BLOCK), BLOCK) is None


def test_file_data_that_looks_like_a_reference_is_not_parsed_as_one() -> None:
    forged = reference.encode(SAMPLE, small := BLOCK._replace(size=block.REFERENCE_BYTES - block.trailer_bytes(1)))
    data = bytes(block.encode(forged[: small.size], small))
    assert (len(data), reference.parse(data, small)) == (block.REFERENCE_BYTES, None)


@pytest.fixture
def settings(lake: Lake, tmp_path: Path) -> VolumeSettings:
    return VolumeSettings(f"file://{tmp_path}", uuid="uuid", sources=(lake.url("open"),))


@pytest.fixture
def store(settings: VolumeSettings) -> Iterator[VolumeStore]:
    with closing(VolumeStore(settings)) as volume_store:
        yield volume_store


def put_reference(store: VolumeStore, lake: Lake, key: str = "open/a", **forged: Any) -> None:
    ref = Reference(lake.name, key, lake.put(key, DATA), "", 100)._replace(**forged)
    store.put(KEY, [reference.encode(ref, BLOCK)])


def read(store: VolumeStore, *ranges: tuple[int, int], codec: Codec | None = None) -> list[bytes]:
    async def run() -> list[bytes]:
        with closing(Workers("fetch", 1)) as threads:
            settings = DataSettings("v", uuid="uuid", codec=codec or Codec())
            tier = StoreTier(store, settings, StoreRequests(threads, LoopClock(), at_once=1, timeout_s=0))
            source = BlockSource(tier, settings, BlockMemory(16 * MIB))
            return [b"".join(await source.read(BlockRef(7, 0, MIB), *byte_range)) for byte_range in ranges]

    return asyncio.run(run())


def test_a_small_read_fetches_only_its_segments(store: VolumeStore, lake: Lake, gate: Gate) -> None:
    put_reference(store, lake)
    ranges: list[str] = []
    gate.fault = lambda request: ranges.append(request.headers["Range"])
    assert read(store, (SEGMENT_BYTES + 1, 9), (MIB - 5, 5), (0, MIB)) == [DATA[65637:65646], DATA[-5:], DATA[100:]]
    assert ranges == ["bytes=65636-131171", "bytes=983140-1048675", "bytes=100-1048675"]


@pytest.mark.full
@pytest.mark.parametrize("length", [10, MIB])
def test_a_reference_cannot_replace_an_encrypted_block(store: VolumeStore, lake: Lake, length: int) -> None:
    put_reference(store, lake)
    with pytest.raises(FsError) as refused:
        read(store, (0, length), codec=Codec(data_key=lambda _: bytes(32)))
    assert refused.value.errno == errno.EIO


def test_forged_references_are_denied_without_a_request_to_the_store(
    store: VolumeStore, settings: VolumeSettings, lake: Lake, gate: Gate
) -> None:
    paths: list[str] = []
    gate.fault = lambda request: paths.append(request.path)
    keys = ("closed/a", "opener/a", "open/../closed/a", "open/..\\closed", "open//a", "open/other/chunks/0/0/1_0_9")
    for bucket, key in [("other", "open/a"), *((lake.name, forged_key) for forged_key in (*keys, "open/_backups/v/1"))]:
        store.put(KEY, [reference.encode(Reference(bucket, key, "etag", ""), BLOCK)])
        with pytest.raises(ObjectDenied):
            store.get(KEY)
    put_reference(store, lake)
    store.follow(replace(settings, sources=()))
    with pytest.raises(ObjectDenied, match="not in a source"):
        store.get(KEY)
    assert paths == []


@pytest.mark.full
@pytest.mark.parametrize("etag", ["*", "0" * 32])
def test_a_forged_reference_without_the_right_etag_reads_nothing(store: VolumeStore, lake: Lake, etag: str) -> None:
    put_reference(store, lake, etag=etag)
    with pytest.raises(ObjectStoreError, match="has been replaced"):
        store.get(KEY)


def test_a_replaced_or_deleted_object_is_an_error_that_names_it(store: VolumeStore, lake: Lake) -> None:
    put_reference(store, lake)
    lake.put("open/a", DATA[::-1])
    for length in (10, MIB):
        with pytest.raises(FsError, match=f"EIO: s3://{lake.name}/open/a has been replaced"):
            read(store, (0, length))
    lake.delete("open/a")
    with pytest.raises(ObjectStoreError, match="open/a has been deleted") as error:
        store.get(KEY)
    assert not isinstance(error.value, ObjectMissing)


@pytest.mark.full
@only_moto
@pytest.mark.parametrize(("header", "message"), [("If-Match", "has been replaced"), ("Range", "did not send bytes")])
def test_a_server_that_ignores_if_match_or_range_causes_an_error_not_wrong_data(
    store: VolumeStore, lake: Lake, gate: Gate, header: str, message: str
) -> None:
    put_reference(store, lake)
    if header == "If-Match":
        lake.put("open/a", DATA[::-1])
    gate.fault = lambda request: request.headers.__delitem__(header)
    with pytest.raises(ObjectStoreError, match=message):
        store.get(KEY)
