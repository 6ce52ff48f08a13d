"""Clients that run during a move to another store. tests/system/volume/test_volume_move.py has real mounts."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from keelfs.admin.stores import mirror_store, moving
from keelfs.admin.stores.moving import move
from keelfs.admin.stores.store_owner import store_urls
from keelfs.admin.volume import compaction
from keelfs.base.errors import ClientError
from keelfs.cli.commands.volume import _foreign
from keelfs.client.session.tls import ConnectionSecurity
from keelfs.client.volume_url import VolumeUrl
from keelfs.gateway.tree import Tree
from keelfs.gateway.webdav.changes import always
from keelfs.objects import ownership, sharing
from keelfs.objects.object_store import ObjectStoreError
from keelfs.objects.stores import open_store
from keelfs.protos import activity_pb2, admin_pb2
from tests.kit.servers.local_volume import LocalVolume, local_volume


@pytest.mark.full
async def test_a_compaction_and_a_writer_that_outlast_a_move_go_on_in_the_new_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def write_three_slices(name: bytes) -> None:
        with await tree.unnamed(top) as file:
            for _ in range(3):
                await file.append(os.urandom(10_000))
                await file.sync()
            await tree.publish(file, top, name, always)

    async def move_first(*arguments: Any) -> compaction.CompactionReport:
        await asyncio.to_thread(move, volume.admin, "vol", f"file://{tmp_path}/new", print, settle_s=0)
        return await run(*arguments)

    def has_object(store: str, size: int) -> bool:
        return any((tmp_path / store).rglob(f"*_{size}"))

    run = compaction.Compaction.run
    monkeypatch.setattr(compaction.Compaction, "run", move_first)
    async with local_volume(tmp_path) as volume:
        tree = Tree(await volume.client())
        top = await tree.find(())
        await write_three_slices(b"before")
        await compaction.compact(compaction.Start(VolumeUrl.parse(volume.url), 0, b"/"), ConnectionSecurity(None, True))
        assert (has_object("objects", 30_000), has_object("new", 30_000)) == (False, True)
        await write_three_slices(b"after")


async def write(tree: Tree, name: bytes) -> None:
    with await tree.unnamed(top := await tree.find(())) as file:
        await file.append(os.urandom(10_000))
        await file.sync()
        await tree.publish(file, top, name, always)


async def set_store(volume: LocalVolume, path: Path, *, force: bool = False) -> str:
    said: list[str] = []
    await asyncio.to_thread(move, volume.admin, "vol", f"file://{path}", said.append, force=force, settle_s=0)
    return "\n".join(said)


async def stores_of(volume: LocalVolume) -> list[str]:
    return [url.rpartition("/")[2] for url in store_urls(await asyncio.to_thread(volume.admin.volume, "vol"))]


@pytest.mark.full
async def test_a_store_whose_old_address_is_gone_is_followed_but_an_incomplete_copy_is_not(tmp_path: Path) -> None:
    async with local_volume(tmp_path) as volume:
        tree = Tree(await volume.client())
        await write(tree, b"first")
        shutil.copytree(tmp_path / "objects", tmp_path / "copy")
        await write(tree, b"second")
        (tmp_path / "objects").rename(tmp_path / "new")
        with pytest.raises(ClientError, match=r"lacks blocks .* incomplete copy"):
            await set_store(volume, tmp_path / "copy")
        assert await stores_of(volume) == ["objects"]
        said = await set_store(volume, tmp_path / "new")
        assert "delete nothing there" in said
        assert "no longer used" not in said
        assert await stores_of(volume) == ["new"]
        await write(tree, b"third")
        assert len(list((tmp_path / "new").rglob("*_10000"))) == 3


@pytest.mark.full
async def test_the_right_address_mends_a_move_that_was_begun_with_a_wrong_one(tmp_path: Path) -> None:
    async with local_volume(tmp_path) as volume:
        tree = Tree(await volume.client())
        await write(tree, b"first")
        (tmp_path / "objects").rename(tmp_path / "new")
        with pytest.raises(ClientError, match="continues to use both"):
            await set_store(volume, tmp_path / "typo")
        await write(tree, b"second")
        await set_store(volume, tmp_path / "new")
        assert await stores_of(volume) == ["new"]
        assert len(list((tmp_path / "new").rglob("*_10000"))) == 2


@pytest.mark.full
async def test_objects_that_a_copy_shares_are_not_called_unused_after_a_move(tmp_path: Path) -> None:
    async with local_volume(tmp_path) as volume:
        assert "no longer used" in await set_store(volume, tmp_path / "second")
        sharing.declare(open_store(f"file://{tmp_path}/second"), "vol", "c0", 9)
        said = await set_store(volume, tmp_path / "third")
        assert ("no longer used" in said, "needed by a copy" in said) == (False, True)


def test_a_move_waits_for_uploads_that_have_waited_for_the_store() -> None:
    backlog = activity_pb2.Mount(dirty_bytes=1, longest_store_wait_ms=3_600_000)
    client = mock.MagicMock()
    client.mounts.side_effect = [activity_pb2.MountsReply(mounts=[one]) for one in (backlog, activity_pb2.Mount(dirty_bytes=1))]
    moving.wait_for_mounts(client, "vol", pytest.fail)
    assert client.mounts.call_count == 2


def test_a_move_says_once_for_which_mount_it_waits() -> None:
    client, said = mock.MagicMock(), list[str]()
    away = mock.Mock(sessions=[mock.Mock(client="west:/home", volume="vol", connected=False)])
    client.of_volume().status.side_effect = [*[away] * 200, mock.Mock(sessions=[])]
    with mock.patch.object(moving, "time", monotonic=lambda: 0):
        moving.wait_for_mounts(client, "vol", said.append)
    assert ["west:/home" in line for line in said] == [True]


def volume_at(url: str) -> admin_pb2.Volume:
    return admin_pb2.Volume(name="vol", settings_json=json.dumps({"store": url, "uuid": "u"}))


def test_a_mirror_does_not_adopt_what_may_be_the_store_of_its_source(tmp_path: Path) -> None:
    store = open_store(f"file://{tmp_path}/new")
    ownership.write(store, "vol", ownership.Owner("source", "u"))
    with pytest.raises(ClientError, match="may be the source's store"):
        mirror_store.take_ownership(store.url, "m", [volume_at(f"file://{tmp_path}/gone")], adopt=True)
    assert ownership.read(store, "vol") is not None


def test_a_store_that_does_not_tell_its_owner_keeps_the_objects_of_a_destroyed_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "keelfs.admin.stores.store_owner.take_ownership", mock.Mock(side_effect=ObjectStoreError("503", transient=True))
    )
    assert _foreign(mock.Mock(), volume_at(f"file://{tmp_path}"))
