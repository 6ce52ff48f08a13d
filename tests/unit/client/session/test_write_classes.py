"""New data below a policy with `write=`, and what compaction and readers do with data in other classes."""

from __future__ import annotations

import asyncio
import errno
import os
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.node.bucket_keys import BucketKeys
from keelfs.admin.stores.store_owner import take_ownership_at
from keelfs.admin.volume.compaction import Start, compact
from keelfs.api.async_volume import AsyncVolume
from keelfs.base.errors import ClientError
from keelfs.client.data import compaction
from keelfs.client.session import write_classes
from keelfs.client.volume_url import VolumeUrl
from keelfs.core.lifecycle import new_data
from keelfs.objects.slices import SliceExtent
from keelfs.protos import meta_pb2 as pb
from keelfs.rpc.admin_client import AdminClient
from tests.kit.servers.stream_peer import Harness, serving
from tests.kit.stores.object_servers import CREDENTIALS
from tests.kit.stores.strict_s3 import StrictS3, place
from tests.kit.waiting import until

BLOCK = 256 << 10
DATA = b"x" * (2 * BLOCK + 5000)
COLD, WARM = "STANDARD_IA", "STANDARD"


@dataclass
class Site:
    """A server and a fake S3 store, with a volume that contains the directory a/b."""

    s3: StrictS3
    served: Harness
    admin: AdminClient
    stack: AsyncExitStack

    async def client(self, path: str = "", **options: Any) -> AsyncVolume:
        url = f"keel://{self.served.listen}/vol{path}"
        return await self.stack.enter_async_context(AsyncVolume(url, insecure=True, cache_size=0, **options))

    async def policy(self, path: bytes, text: str) -> None:
        await asyncio.to_thread(self.admin.set_policy, "vol", path, text)

    def stored(self) -> list[str]:
        return list(self.s3.bucket.classes().values())

    async def recorded(self, volume: AsyncVolume, path: str) -> list[str]:
        request = pb.ReadSlices(ino=(await volume.stat(path)).st_ino, chunks=1, owners=True)
        return list((await volume.run(lambda client: client.meta.read(pb.Request(read_slices=request)))).classes.values())


@pytest.fixture
async def site(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    async with AsyncExitStack() as stack:
        s3 = stack.enter_context(StrictS3().running())
        served = await stack.enter_async_context(serving(tmp_path, volume=False, buckets=BucketKeys()))
        admin = stack.enter_context(closing(AdminClient(served.admin, insecure=True)))
        data_access = getattr(request, "param", "direct")
        volume = await served.make_volume(uid=os.geteuid(), store=place(s3), block_bytes=BLOCK, data_access=data_access)
        await asyncio.to_thread(take_ownership_at, admin, volume)
        new_site = Site(s3, served, admin, stack)
        await (await new_site.client()).makedirs("a/b")
        yield new_site
        assert all("/chunks/" in key for key, name in s3.bucket.classes("").items() if name != WARM)


@pytest.mark.full
@pytest.mark.parametrize(("site", "leases"), [("direct", True), ("presigned", False)], indirect=["site"])
async def test_a_subdirectory_client_obeys_a_new_policy_on_an_ancestor_directory(site: Site, leases: bool) -> None:
    volume = await site.client("/a/b", leases=leases)
    await site.policy(b"a", f"write={COLD}")
    await volume.makedirs("new/deep")
    await volume.write_bytes("new/deep/file", DATA)
    assert await site.recorded(volume, "new/deep/file") == [COLD]
    await volume.write_bytes("new/deep/small", DATA[:50_000])
    assert await site.recorded(volume, "new/deep/small") == []
    assert site.stored() == [COLD, COLD, WARM, WARM]
    assert await (await site.client()).read_bytes("a/b/new/deep/file") == DATA


async def test_the_nearest_policy_applies_also_to_unnamed_files(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_classes, "FRESH_S", 0)
    with pytest.raises(ClientError, match="could not be read"):
        await site.policy(b"a", "write=GLACIER")
    await site.policy(b"a", f"write={COLD}")
    volume = await site.client()
    for text, expected in (("exempt", []), ("write=GLACIER_IR", ["GLACIER_IR"]), (f"write={WARM}", []), ("", [COLD])):
        await site.policy(b"a/b", text)
        async with await volume.open_unnamed("a/b") as file:
            await file.write(DATA)
            await file.publish("a/b/file")
        assert await site.recorded(volume, "a/b/file") == expected, text
    await volume.write_bytes("outside", DATA)
    assert await site.recorded(volume, "outside") == []


@pytest.mark.full
async def test_a_client_fetches_the_write_class_once_and_only_if_a_policy_sets_one(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    queried_directories: list[object] = []
    monkeypatch.setattr(write_classes, "FRESH_S", 3600)
    monkeypatch.setattr(new_data, "class_below", lambda _, directory: queried_directories.append(directory) or "")
    volume = await site.client()
    for text, count in (("exempt", 0), (f"write={COLD}", 1)):
        await site.policy(b"a", text)
        await asyncio.gather(*[volume.write_bytes(f"a/{count}{name}", DATA) for name in "xyz"])
        assert len(queried_directories) == count


@pytest.mark.parametrize("site", ["direct", "presigned"], indirect=True)
async def test_a_write_falls_back_to_the_default_class_if_the_store_refuses_its_class(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    site.s3.fault = lambda call: "x-amz-storage-class" in call.fields and call.refuse(400, "InvalidStorageClass")
    await site.policy(b"a", f"write={COLD}")
    volume = await site.client()
    await volume.write_bytes("a/file", DATA)
    assert re.findall("rule='(.*?)'", caplog.text) == [f"write={COLD}"]
    assert (site.stored(), await site.recorded(volume, "a/file")) == ([WARM] * 3, [])
    assert await (await site.client()).read_bytes("a/file") == DATA


@pytest.mark.full
async def test_compaction_skips_and_reports_data_in_other_storage_classes(site: Site) -> None:
    await site.policy(b"a", f"write={COLD}")
    volume = await site.client()
    for path, size in (("a/long", 2 * BLOCK), ("a/like-a-pack", BLOCK), ("outside", 2 * BLOCK)):
        await volume.write_bytes(path, DATA[:size])
        await volume.truncate(path, 10_000)
    report = await volume.run(lambda client: compact(Start(VolumeUrl.parse(volume.url), 0, b"/"), client.config.access))
    assert (report.compacted, report.other_class_bytes, report.failed) == (1, 20_000, 0)


def test_compaction_of_a_fragmented_chunk_skips_archived_extents() -> None:
    extents = [SliceExtent(10 * at, 10, at + 1 if at % 100 else 1, 0, 10, False) for at in range(2000)]
    plan = compaction.relief(extents, compaction.EXTENTS_MAX, {1})
    assert plan is not None
    assert plan.ranges == [(1000 * at + 10, 990) for at in range(20)]


@pytest.mark.full
async def test_the_api_explains_an_archived_file_and_logs_it_once(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("keelfs.client.data.archived_reads._WARN_EVERY_S", 3600)
    await (await site.client()).write_bytes("a/file", DATA)
    site.s3.bucket.set_class("GLACIER")
    volume = await site.client()
    for _ in range(3):
        with pytest.raises(OSError, match="keelfs file recall") as caught:
            await volume.read_bytes("a/file")
        assert caught.value.errno == errno.ENOMEDIUM
    assert await until(lambda: re.findall("path='(.*?)' reads=", caplog.text)) == [f"{volume.url}/a/file"]
