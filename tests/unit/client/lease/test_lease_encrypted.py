"""Small files of an encrypted volume: packs, spills, new keys, and mirrors that lag behind them."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

from keelfs.client.data.keyring import unlocked_keyring
from keelfs.client.lease import packer
from keelfs.client.lease.router import Router
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.client.volume_url import VolumeUrl
from keelfs.core import invariants
from keelfs.core.model import SPILL_MAX
from keelfs.metaserver.lease import held_changes
from keelfs.metaserver.mirror.follower import Follower
from keelfs.objects.encryption import Encryption
from keelfs.objects.key_source import KeySource
from keelfs.objects.object_store import ObjectStoreFull
from keelfs.objects.slices import SliceExtent
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from tests.kit.plaintext import MARKER, any_file_contains, marked
from tests.kit.servers.mirrored import create_mirror_data, equal, promote
from tests.kit.servers.stream_peer import Harness, serving
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Mount, Store

KEYS: Final = KeySource(text=b"1" * 64)
DATA: Final = marked(10_000)


@dataclass
class Site:
    home: Path
    source: Harness
    store: Store
    stack: contextlib.AsyncExitStack

    async def mount(self, at: Harness | None = None, **options: Any) -> Mount:
        meta = await MetaClient.connect(
            VolumeUrl.parse(f"keel://{(at or self.source).listen}/vol"), "test", router=Router, **options
        )
        self.stack.push_async_callback(meta.close)
        mount = Mount(meta, self.store, (await unlocked_keyring(meta, KEYS)).codec)
        self.stack.push_async_callback(mount.fs.close)
        return mount

    async def holder(self, mount: Mount | None = None, name: str = "d") -> Mount:
        """Return a mount with a lease on the new directory `name`. Its next small file there goes into a pack."""
        mount = mount or await self.mount()
        await mount.mkdir(name)
        await mount.take(name)
        await mount.write(f"{name}/first", DATA)  # it may have to wait for slice numbers, or for the key
        await mount.sync()
        return mount

    async def mirror(self) -> Harness:
        create_mirror_data(self.source, self.home / "mirror")
        copy = await self.stack.enter_async_context(serving(self.home / "mirror", volume=False))
        await equal(self.source, copy)
        return copy

    async def add_key(self, *mounts: Mount) -> int:
        """Add a data key, wait until `mounts` know it, and return the first slice number that uses it."""
        async with self.source.admin_stub() as stub:
            old = VolumeSettings.parse((await stub.GetVolume(admin_pb2.GetVolumeRequest(name="vol"))).settings_json)
            new = old.encryption.rotated(KEYS.read(), "", old.objects("vol"))
            change = admin_pb2.SetVolumeRequest(name="vol", settings_json=json.dumps({"encryption": new.describe()}))
            current = VolumeSettings.parse((await stub.SetVolume(change)).settings_json).encryption
        await until(lambda: all(mount.meta.settings.encryption == current for mount in mounts), "the new key")
        return current.data_keys[-1].first[old.uuid]

    async def spill(self, holder: Mount, path: str, data: bytes = DATA) -> None:
        self.store.fail_puts.append(ObjectStoreFull("full"))
        await holder.write(path, data)
        await holder.sync()
        assert (await extent_of(holder, path)).inline


async def extent_of(mount: Mount, path: str) -> SliceExtent:
    [extent] = (await MetaSliceService(mount.meta).read_with_owners(await mount.ino(path), 0)).extents
    return extent


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    """An encrypted volume whose pack timers are disabled. Teardown checks that no server has written plaintext to disk."""
    for name in ("OPEN_S", "UPLOAD_S", "RECALLED_S"):
        monkeypatch.setattr(packer, name, 3600)
    async with serving(tmp_path / "source", volume=False) as source, contextlib.AsyncExitStack() as stack:
        await source.make_volume(encryption=Encryption.new(*KEYS.read()).describe())
        encrypted_site = Site(tmp_path, source, Store(), stack)
        yield encrypted_site
        assert not list(invariants.check(encrypted_site.source.server.store))
    assert any_file_contains(tmp_path, b"first")
    assert not any_file_contains(tmp_path, MARKER)


@pytest.mark.full
async def test_small_files_share_one_encrypted_object(site: Site) -> None:
    leaseholder, reader = await site.holder(), await site.mount()
    before, files = site.store.puts, {f"d/{size}": DATA[:size] for size in range(1, 10_000, 250)}
    for path, data in files.items():
        await leaseholder.write(path, data)
    assert {path: await leaseholder.read(path) for path in files} == files
    assert {path: await reader.read(path) for path in files} == files
    assert site.store.puts - before == 1
    assert not any(MARKER in site.store.get(key) for key in site.store.objects)


@pytest.mark.full
async def test_a_spill_is_encrypted_and_the_compactor_reads_it(site: Site) -> None:
    leaseholder, reader = await site.holder(), await site.mount()
    await leaseholder.write("d/largest", marked(SPILL_MAX))  # encrypted, it is too large for a spill
    await site.spill(leaseholder, "d/f")
    assert await leaseholder.read("d/f") == await reader.read("d/f") == DATA
    assert await reader.read("d/largest") == marked(SPILL_MAX)
    chunk_map = await MetaSliceService(reader.meta).read_with_owners(await reader.ino("d/f"), 0)
    assert await reader.data.compactor().read(chunk_map.extents[0]._replace(off=7, length=99), chunk_map) == DATA[7:106]


async def test_the_leader_holds_only_encrypted_data_and_logs_it_for_a_dead_mount(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(held_changes, "HOLD_S", 3600)
    leaseholder, reader = await site.holder(), await site.mount()
    files = {f"d/{size}": marked(size) for size in (100, 10_000, packer.FILE_BYTES_MAX)}
    for path, data in files.items():
        await leaseholder.write(path, data)
    held = site.source.server.leader_state.leasing.held
    raw = b"".join(change.raw for change in held._journals[leaseholder.meta.session_id].changes)
    assert len(raw) > packer.FILE_BYTES_MAX
    assert MARKER not in raw
    await held.logged(leaseholder.meta.session_id)
    assert {path: await reader.read(path) for path in files} == files


async def test_packs_and_spills_use_a_rotated_key_that_readers_load_on_demand(site: Site) -> None:
    leaseholder, reader = await site.holder(), await site.mount()
    for name in "ab":  # the second one reserves the number of the next pack
        await leaseholder.write(f"d/{name}", DATA)
    first = await site.add_key(leaseholder, reader)
    await site.holder(leaseholder, "new")
    await leaseholder.write("new/packed", DATA)
    await leaseholder.sync()
    assert (await extent_of(leaseholder, "new/packed")).slice >= first
    await site.spill(leaseholder, "new/spilled")
    for path in ("new/spilled", "new/packed", "d/a"):
        assert await reader.read(path) == DATA


@pytest.fixture
def flowing(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """An event that the test clears to make mirrors lag, and sets to let them catch up."""
    event, take = asyncio.Event(), Follower._apply_batch

    async def delayed_take(*arguments: Any) -> None:
        await event.wait()
        await take(*arguments)

    event.set()
    monkeypatch.setattr(Follower, "_apply_batch", delayed_take)
    return event


@pytest.mark.full
async def test_mounts_keep_working_at_a_mirror_that_lags_behind_a_key_rotation(site: Site, flowing: asyncio.Event) -> None:
    leaseholder, copy = await site.holder(), await site.mirror()
    writer, reader = await site.mount(copy), await site.mount(copy, options=pb.Attach(consistency=pb.LOCAL))
    await writer.write("before", DATA)
    flowing.clear()
    first = await site.add_key(leaseholder, writer)
    await site.holder(leaseholder, "new")
    await site.spill(leaseholder, "new/spilled")
    writing = asyncio.ensure_future(writer.write("after", DATA))
    assert (await reader.read("before"), await reader.find("new")) == (DATA, None)
    flowing.set()
    await writing
    assert (await extent_of(writer, "after")).slice >= first
    await equal(site.source, copy)
    await until(lambda: reader.find("after"))
    for mount in (reader, writer, leaseholder):
        assert [await mount.read(path) for path in ("new/spilled", "new/first", "before", "after")] == [DATA] * 4


@pytest.mark.full
async def test_data_stays_readable_if_a_mirror_is_promoted_without_the_newest_key(site: Site, flowing: asyncio.Event) -> None:
    await site.holder()
    copy = await site.mirror()
    writer = await site.mount(copy)
    await writer.write("before", DATA)
    flowing.clear()
    await site.add_key(writer)
    await site.source.server.stop()
    await promote(copy, force=True)
    site.source = copy
    await until(lambda: writer.meta.attachment.cluster == copy.server.cluster_id)
    # Force a new allocation. At the source, the next slice numbers belonged to the lost key.
    writer.meta.slice_ids.clear()
    await writer.write("after", DATA)
    await site.add_key(writer)
    await writer.write("last", DATA)
    reader = await site.mount(copy)
    assert [await reader.read(path) for path in ("d/first", "before", "after", "last")] == [DATA] * 4
