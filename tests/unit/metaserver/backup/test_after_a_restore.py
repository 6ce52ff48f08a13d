"""What one recovery, move or new address leaves behind must not mislead the next command. The servers are in this process."""

from __future__ import annotations

import asyncio
import json
import shutil
import time
from functools import partial
from pathlib import Path
from unittest import mock
from unittest.mock import Mock

import pytest

from keelfs.admin.backup import removal, source, volume_restore
from keelfs.admin.backup.rehearsal import rehearse
from keelfs.admin.node import supervisor
from keelfs.admin.stores import backup_setup, moving, store_owner
from keelfs.admin.volume import relocation
from keelfs.base.errors import ClientError
from keelfs.base.forked import silent
from keelfs.cli.commands.volume import destroy_volume, format_volume
from keelfs.core.entry import NoteMirror
from keelfs.metaserver.backup.archive import Archive
from keelfs.objects import ownership
from keelfs.objects.object_store import ObjectStoreError
from tests.kit.servers.raft_groups import groups
from tests.kit.servers.stream_peer import Harness, serving
from tests.kit.waiting import until
from tests.unit.metaserver.archived import KEY, Bucket, ask, back_up, flush


@pytest.mark.full
async def test_a_group_that_one_restore_has_left_out_does_not_come_back_with_the_next(bucket: Bucket, tmp_path: Path) -> None:
    """Its old copy of the volume would replace the present one."""
    async with groups(tmp_path, 1, spare=1) as nodes:
        await nodes.create("vol", 1, store=bucket.store.url)
        await nodes.admin(lambda client: [client.set_backups(bucket.store.url, KEY), client.run_backup("vol")])
        then_ns = time.time_ns()
        await nodes.add()
        await nodes.admin(lambda client: relocation.move(client, "vol", 2, lambda _: None))
        await until(lambda: [one.group for one in bucket.archive.volumes()[0]] == [2], "the volume to be listed there")
    done = await bucket.restore(tmp_path / "earlier", until_ns=then_ns)
    assert (list(done.wall_ns), done.remarks[0].startswith("Raft group 2 is left out")) == ([1], True)
    latest, earlier = bucket.archive.volumes()
    assert ([one.group for one in latest if one.group == 2], earlier[-1].group) == ([], 2)
    async with bucket.served(tmp_path / "earlier") as site:
        await bucket.has_all(site)
    assert (await asyncio.to_thread(rehearse, bucket.archive, 1, None, silent)).further_groups == []
    assert list((await bucket.restore(tmp_path / "again")).wall_ns) == [1]


async def test_a_rehearsal_without_the_cluster_reports_what_a_restore_would_refuse(bucket: Bucket, tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as nodes:
        await nodes.create("lost", 2, store=bucket.store.url)
        await nodes.admin(lambda client: client.set_backups(bucket.store.url, KEY))
        await nodes.admin(lambda client: [one.flush_backups() for one in client.each_group().values()])
        await nodes.admin(lambda client: client.set_backups("", b""))
    assert (await asyncio.to_thread(rehearse, bucket.archive, 1, None, silent)).further_groups == [2]
    shutil.rmtree(bucket.file("bases/2"))
    found = await asyncio.to_thread(rehearse, bucket.archive, 1, None, silent)
    assert found.errors == ["Raft group 2 has no backup, so these volumes are lost: lost"]
    assert found.warnings == ["these backups are not the cluster's newest: its backups were turned off"]


async def test_a_volume_does_not_leave_the_store_that_has_the_data_of_a_listed_backup(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        await back_up(site)
        then_ns = time.time_ns()
        await bucket.write(await site.peer(), 1)
        await flush(site)
    await bucket.restore(tmp_path / "data", until_ns=then_ns)
    assert len(bucket.earlier()) == 2, "a leader that starts first would not keep the data of the skipped changes"
    async with bucket.served(tmp_path / "data") as site:
        await flush(site)
        with pytest.raises(ClientError, match="whose data a move does not copy"):
            await ask(site, lambda client: moving.move(client, "vol", f"file://{tmp_path}/new", print, settle_s=0))


async def test_the_backups_name_the_present_addresses_and_their_deletion_says_what_is_unknown(
    bucket: Bucket, tmp_path: Path
) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await flush(site)
    async with bucket.served(tmp_path / "data") as site:  # on other ports
        await back_up(site)
        assert (len(bucket.archive.bases()), getattr(source.last_writer(bucket.archive, 1), "admins", "")) == (1, site.admin)
        with pytest.raises(ClientError, match="may still write these backups"):
            await asyncio.to_thread(removal.require_unused, bucket.archive)
    assert "if it still runs elsewhere" in await asyncio.to_thread(removal.require_unused, bucket.archive)


async def test_a_repeated_format_sets_up_the_backups_that_an_interrupted_one_has_not(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_setup, "usual_file", lambda name: tmp_path / name)
    async with serving(tmp_path / "data", volume=False) as site:
        await site.make_volume(store=bucket.store.url)
        for store, expected in ((f"file://{tmp_path}/other", ""), (bucket.store.url, bucket.store.url)):
            with pytest.raises(ClientError, match="exists already"):
                await asyncio.to_thread(format_volume, "keel://nowhere/vol", store, admin_at=site.admin)
            assert (await ask(site, lambda client: client.backup_settings())).store == expected
        assert getattr(ownership.read(bucket.store, "vol"), "archive", "") == bucket.archive.id


async def test_a_repeated_up_sets_up_the_backups_too(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "VOLUME", "vol")
    up = supervisor.Supervisor(Mock(), None, print)
    async with serving(tmp_path / "data", volume=False) as site:
        await site.make_volume(store=bucket.store.url)
        await ask(site, lambda client: up._require_volume(client, "", {}))  # noqa: SLF001
        assert (await ask(site, lambda client: client.backup_settings())).store == bucket.store.url


@pytest.mark.full
async def test_the_ownership_records_name_a_new_archive(bucket: Bucket, tmp_path: Path) -> None:
    """Otherwise a restore advises the former one, and keeps all data for it."""
    other, said = Bucket(tmp_path / "other"), list[str]()
    async with bucket.served(tmp_path / "data") as site:
        await ask(site, lambda client: backup_setup.change(client, other.store.url, KEY, said.append))
    assert getattr(ownership.read(bucket.store, "vol"), "archive", "") == other.archive.id
    assert [text.partition(",")[0] for text in said] == ["the former backups get no more changes"]
    assert not (await other.restore(tmp_path / "restored")).problems


async def test_a_mistyped_file_of_a_new_key_does_not_pass_for_a_change_of_the_key(bucket: Bucket, tmp_path: Path) -> None:
    said = list[str]()
    async with bucket.served(tmp_path / "data") as site:
        await ask(site, lambda client: backup_setup.set_up(client, bucket.store.url, tmp_path / "typo", said.append))
    assert said[0].endswith("the key has not changed")


@pytest.mark.full
async def test_an_incomplete_copy_of_the_archive_gets_a_base_and_the_original_is_ended(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await until(lambda: bucket.archive.volumes()[0], "the volume to be listed")
        (tmp_path / "alias").symlink_to(bucket.path)
        first = bucket.archive.bases()
        await ask(site, lambda client: client.set_backups(f"file://{tmp_path}/alias", KEY))
        await until(lambda: first[0] not in bucket.archive.bases(), "a new base to replace the first")
        assert not bucket.archive.ending(), "it is the same store"
        await ask(site, lambda client: client.note_rehearsal(bucket.archive.id, "", ""))
        shutil.copytree(bucket.path, tmp_path / "copy", ignore=shutil.ignore_patterns("parts", ".*"))
        copy, before = Bucket(tmp_path / "copy"), bucket.archive.bases()
        await ask(site, lambda client: client.set_backups(copy.store.url, KEY))
        assert copy.store.url in bucket.archive.ending()
        assert not (await ask(site, lambda client: client.status())).backup.rehearsed_s
        await until(lambda: copy.archive.bases()[-1] not in before, "a new base")
        await copy.has_all(site)
        await ask(site, lambda client: client.set_backups(f"file://{tmp_path}/alias", KEY))
        await bucket.has_all(site)
        assert not bucket.archive.ending(), "a restore would refuse the backups to which the cluster has returned"


@pytest.mark.full
async def test_a_later_leader_trusts_no_base_that_was_written_to_another_address(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader that was given the address of an incomplete copy ends before it has written a base there."""
    async with bucket.served(tmp_path / "data") as site:
        await until(lambda: bucket.archive.volumes()[0], "the volume to be listed")
        await flush(site)
        copy = Bucket(shutil.copytree(bucket.path, tmp_path / "copy", ignore=shutil.ignore_patterns("parts", ".*")))
        with monkeypatch.context() as patch:
            patch.setattr(Archive, "add_base", mock.Mock(side_effect=ObjectStoreError("it is full", transient=False)))
            await ask(site, lambda client: client.set_backups(copy.store.url, KEY))
            assert not (await ask(site, lambda client: client.status())).backup.has_state
    async with bucket.served(tmp_path / "data") as site:
        await copy.has_all(site)


async def store_of_copy(site: Harness, bucket: Bucket, backup: str) -> str:
    """Restore a backup of the volume as a copy, and return the name of the store in which that looks for its data."""
    opened = source.OpenedArchive(bucket.archive, bucket.store.url)
    chosen = source.chosen(opened, "vol", backup)
    done = await ask(site, lambda client: volume_restore.restore(opened, chosen, 0, client, "copy", silent))
    return store_owner.store_urls(done.loaded.volume)[0].rpartition("/")[2]


@pytest.mark.full
@pytest.mark.parametrize("is_latest", [True, False])
async def test_a_backup_with_a_damaged_description_is_restored(
    bucket: Bucket, tmp_path: Path, capsys: pytest.CaptureFixture[str], is_latest: bool
) -> None:
    """The rehearsal passed, and the restore found no such backup, or no such volume."""
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(await site.peer(), 1)
        earlier = await back_up(site)
        name = "latest" if is_latest else earlier
        bucket.file(f"volumes/*/{name}_*").write_bytes(b"rot")
        assert await store_of_copy(site, bucket, name) == bucket.path.name
    assert f"the description of backup {name} of volume vol is damaged" in capsys.readouterr().err


@pytest.mark.full
async def test_a_copy_from_a_former_archive_reads_the_former_store(bucket: Bucket, tmp_path: Path) -> None:
    """As after the promotion of a mirror with its own store, which lacks the data of the lost changes."""
    own = Bucket(tmp_path / "own")
    async with bucket.served(tmp_path / "data") as site:
        await until(lambda: bucket.archive.volumes()[0], "the volume to be listed")
        await ask(site, lambda client: client.set_backups(own.store.url, KEY))
        await ask(site, lambda client: client.set_volume("vol", json.dumps({"store": own.store.url})))
        assert await store_of_copy(site, bucket, "latest") == bucket.path.name


async def test_another_cluster_finds_the_data_of_an_earlier_backup_after_a_move(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        name, before = await back_up(site), bucket.archive.volumes()[0]
        await ask(site, lambda client: moving.move(client, "vol", f"file://{tmp_path}/new", print, settle_s=0))
        await until(lambda: set(before).isdisjoint(bucket.archive.volumes()[0]), "the new store to be listed")
    shutil.rmtree(bucket.path / "vol")  # as the move has allowed
    async with serving(tmp_path / "other", volume=False) as site:
        assert await store_of_copy(site, bucket, name) == "new"


@pytest.mark.full
async def test_a_copy_is_refused_while_its_data_is_in_two_stores(bucket: Bucket, tmp_path: Path) -> None:
    new = Bucket(tmp_path / "new").store.url
    async with bucket.served(tmp_path / "data") as site, serving(tmp_path / "other", volume=False) as other:
        before = await back_up(site)
        with mock.patch.object(moving, "_finish", side_effect=ClientError("interrupted")), pytest.raises(ClientError):
            await ask(site, lambda client: moving.move(client, "vol", new, print))
        during = await back_up(site)
        for target, backup in ((site, "latest"), (site, during), (other, "latest")):
            with pytest.raises(ClientError, match="is moving to another store"):
                await store_of_copy(target, bucket, backup)
        assert await store_of_copy(site, bucket, before) == bucket.path.name
        await ask(site, lambda client: moving.move(client, "vol", new, print, settle_s=0))
        opened = source.OpenedArchive(bucket.archive, bucket.store.url)
        chosen = source.chosen(opened, "vol", during)
        done = await ask(site, lambda client: volume_restore.restore(opened, chosen, 0, client, "second", silent))
        assert store_owner.store_urls(done.loaded.volume) == [new]
        assert "unless that move has finished" in done.loaded.warnings[0]


@pytest.mark.parametrize("is_interrupted", [True, False])
async def test_a_destroy_can_be_repeated_or_says_what_it_has_left(bucket: Bucket, tmp_path: Path, is_interrupted: bool) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(await site.peer(), 1)
        destroy = partial(destroy_volume, f"keel://{site.listen}/vol", yes=True, force=True, admin_at=site.admin)
        error = RuntimeError("killed") if is_interrupted else ObjectStoreError("denied", transient=False)
        with (
            mock.patch("keelfs.objects.purge._deletable", side_effect=error),
            pytest.raises(Exception, match=r"killed|below vol/"),
        ):
            await asyncio.to_thread(destroy)
        if is_interrupted:
            await asyncio.to_thread(destroy)
            assert not list(bucket.store.list("vol/"))
        assert not await ask(site, lambda client: list(client.volumes()))


async def test_a_restore_says_that_mirrors_must_be_rebuilt(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        await site.server.leader_state.writes.call(NoteMirror("west", "127.0.0.1:1", 1, 1))
        await flush(site)
    assert "keelfs mirror create --replace" in str((await bucket.restore(tmp_path / "data")).remarks)
