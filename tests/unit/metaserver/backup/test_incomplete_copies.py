"""A restore or a copy has all the data that can be found, and says what it lacks. The servers run in this process."""

from __future__ import annotations

import asyncio
import io
import json
import os
import shutil
import time
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import typer

from keelfs.admin.backup import cluster_restore, later_changes, source, volume_restore
from keelfs.admin.backup.rehearsal import rehearse
from keelfs.admin.dump import dump_file, volume_load
from keelfs.admin.node import protection
from keelfs.admin.stores import moving, store_owner
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.forked import silent
from keelfs.cli.commands import backup as backup_commands
from keelfs.cli.commands.gc import gc
from keelfs.cli.commands.loaded_data import require_data
from keelfs.cli.commands.volume import destroy_volume
from keelfs.core import keys
from keelfs.objects import marks, sharing
from keelfs.rpc.admin_client import AdminClient
from tests.kit.servers.stream_peer import Harness, serving
from tests.kit.waiting import until
from tests.unit.metaserver.archived import Bucket, ask, back_up, detach, fill, flush

pytestmark = pytest.mark.full

TOO_EARLY = "the backups end too early: the store of volume"


async def record_position(site: Harness, bucket: Bucket, name: str = "vol") -> None:
    await ask(site, lambda client: store_owner.take_ownership_at(client, client.volume(name)))
    await ask(site, lambda client: store_owner.require_undisputed(client, client.volume(name), bucket.store))


async def lose_end_of_log(bucket: Bucket, data: Path, *, late_s: float, changed: str = "vol") -> None:
    """Leave backups that look complete, but lack a change which the volume's store has recorded `late_s` later."""
    async with bucket.served(data) as site:
        await fill(bucket, site, 1)
        await record_position(site, bucket)
        before = set(bucket.keys())
        if changed == "vol":
            await bucket.write(await site.peer(), 2)
        else:
            await site.make_volume(changed, store=bucket.store.url)
            await ask(site, lambda client: client.set_volume(changed, json.dumps({"trash_days": 3})))
            await until(lambda: len(bucket.archive.volumes()[0]) == 2, "the volume to be listed")
        await flush(site)
        await record_position(site, bucket, changed)
    bucket.store.delete([key for key in set(bucket.keys()) - before if "/log/" in key])
    for mark in bucket.path.glob(f"{changed}/shared/*_0"):
        os.utime(mark, (time.time() + late_s,) * 2)


@pytest.mark.parametrize("changed", ["vol", "new"])
async def test_a_restore_reports_that_the_log_has_lost_its_end(bucket: Bucket, tmp_path: Path, changed: str) -> None:
    await lose_end_of_log(bucket, tmp_path / "lost", late_s=3600, changed=changed)
    [warning] = (await asyncio.to_thread(rehearse, bucket.archive, 1, None, silent)).warnings
    with mock.patch.object(cluster_restore, "_check_data", side_effect=ClientError("interrupted")), pytest.raises(ClientError):
        await bucket.restore(tmp_path / "data")
    [problem] = (await bucket.restore(tmp_path / "data")).problems
    assert (problem, problem.startswith(f"{TOO_EARLY} {changed} ")) == (warning, True)
    assert not marks.exist(bucket.store, "vol")


async def test_a_restore_that_lacks_only_the_last_seconds_says_so_and_succeeds(bucket: Bucket, tmp_path: Path) -> None:
    await lose_end_of_log(bucket, tmp_path / "lost", late_s=0)
    with mock.patch("keelfs.admin.backup.later_changes.LAG_MAX_S", 3600):
        outcome = await bucket.restore(tmp_path / "data")
    assert (outcome.problems, TOO_EARLY in str(outcome.summary())) == ([], True)


async def test_a_complete_restore_reports_no_later_change(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        await fill(bucket, site, 1)
        await record_position(site, bucket)
        await flush(site)
    marks.bar(bucket.store, "vol", marks.OwnerId("former", "owner"))
    outcome = await bucket.restore(tmp_path / "data")
    assert (outcome.problems, outcome.remarks) == ([], [])


async def test_a_copy_of_the_latest_state_reports_that_the_log_has_lost_its_end(bucket: Bucket, tmp_path: Path) -> None:
    await lose_end_of_log(bucket, tmp_path / "lost", late_s=3600)
    archive = source.OpenedArchive(bucket.archive, bucket.store.url)
    latest = source.select_backup(archive, "vol", "latest")
    async with serving(tmp_path / "other", volume=False) as site:
        outcome = await ask(site, lambda client: volume_restore.restore(archive, latest, 0, client, "copy", silent))
    assert str(outcome.later_change).startswith(TOO_EARLY)


async def test_a_copy_of_a_running_volume_does_not_report_the_changes_made_meanwhile(bucket: Bucket, tmp_path: Path) -> None:
    """Regression: a busy volume is always ahead of the replay, which gave a warning, or the exit code 3 after a long one."""
    async with bucket.served(tmp_path / "data") as site:
        await fill(bucket, site, 1)
        loop, find = asyncio.get_running_loop(), later_changes.find

        async def change() -> None:
            await bucket.write(await site.peer(), 2)
            await flush(site)
            await record_position(site, bucket)

        def find_after_a_change(*arguments: Any) -> later_changes.LaterChange | None:
            asyncio.run_coroutine_threadsafe(change(), loop).result()
            found = find(*arguments)
            assert found is not None
            return found

        archive = source.OpenedArchive(bucket.archive, bucket.store.url)
        latest = source.select_backup(archive, "vol", "latest")
        with mock.patch.object(later_changes, "find", find_after_a_change):
            outcome = await ask(site, lambda client: volume_restore.restore(archive, latest, 0, client, "copy", silent))
    assert outcome.later_change is None


async def interrupt_a_move(site: Harness, bucket: Bucket, new: Bucket) -> tuple[bytes, str]:
    """Leave one file in each store of a move. Return a dump, and the name of a backup."""
    await bucket.write(peer := await site.peer(), 1)
    await detach(peer)
    with mock.patch.object(moving, "_finish", side_effect=ClientError("interrupted")), pytest.raises(ClientError):
        await ask(site, lambda client: moving.move(client, "vol", new.store.url, print))
    await new.write(peer := await site.peer(), 2)
    await detach(peer)
    return await ask(site, lambda client: b"".join(client.dump("vol", b"/"))), await back_up(site)


def load(dump: bytes, client: AdminClient, *, adopt: bool = False) -> volume_load.LoadResult:
    return volume_load.load(client, dump_file.verified_frames(io.BytesIO(dump), "dump"), "copy", "", adopt=adopt, force=adopt)


async def check_copy(site: Harness) -> None:
    await asyncio.to_thread(require_data, f"keel://{site.listen}/copy", site.admin)


@pytest.mark.parametrize("origin", ["dump", "adopted dump", "backup"])
async def test_a_copy_from_an_unfinished_move_has_the_data_of_both_stores(bucket: Bucket, tmp_path: Path, origin: str) -> None:
    new = Bucket(tmp_path / "new")
    async with bucket.served(tmp_path / "lost") as site:
        dump, backup = await interrupt_a_move(site, bucket, new)
    async with serving(tmp_path / "other", volume=False) as site:
        if origin == "backup":
            archive = source.OpenedArchive(bucket.archive, bucket.store.url)
            chosen = source.select_backup(archive, "vol", backup)
            loaded = (await ask(site, lambda client: volume_restore.restore(archive, chosen, 0, client, "copy", silent))).loaded
        else:
            loaded = await ask(site, partial(load, dump, adopt=origin == "adopted dump"))
        await check_copy(site)
        assert f"also reads from {bucket.store.url}" in loaded.warnings[0]
        assert sharing.last_shared(bucket.store, "vol"), "the original's move must not call these objects unused"
        # The objects of these tests have no valid contents, so the move cannot copy them.
        shutil.copytree(bucket.path / "vol/chunks", new.path / "vol/chunks", dirs_exist_ok=True)
        await ask(site, lambda client: moving.move(client, "copy", new.store.url, print, settle_s=0))
        shutil.rmtree(bucket.path)
        await check_copy(site)


@pytest.mark.parametrize("call", ["set_volume", "finish_load"])
async def test_an_interrupted_load_from_a_move_can_be_repeated(bucket: Bucket, tmp_path: Path, call: str) -> None:
    """Regression: the volume was finished before it got its second store, and then no command could add that."""
    async with bucket.served(tmp_path / "data") as site:
        dump, _ = await interrupt_a_move(site, bucket, Bucket(tmp_path / "new"))
        original = getattr(AdminClient, call)

        def interrupted(client: AdminClient, *arguments: Any) -> Any:
            if call == "finish_load" or "far_store" in arguments[1]:
                raise ClientError("interrupted")
            return original(client, *arguments)

        with mock.patch.object(AdminClient, call, interrupted), pytest.raises(ClientError, match="interrupted"):
            await ask(site, partial(load, dump))
        assert "also reads from" in (await ask(site, partial(load, dump))).warnings[0]
        await check_copy(site)


async def test_destroying_a_copy_from_a_move_leaves_the_original_alone(bucket: Bucket, tmp_path: Path) -> None:
    new = Bucket(tmp_path / "new")
    async with bucket.served(tmp_path / "data") as site:
        dump, _ = await interrupt_a_move(site, bucket, new)
        await ask(site, partial(load, dump))
        await asyncio.to_thread(destroy_volume, f"keel://{site.listen}/copy", yes=True, force=True, admin_at=site.admin)
        await asyncio.to_thread(require_data, f"keel://{site.listen}/vol", site.admin)
        assert [sharing.last_shared(place.store, "vol") for place in (bucket, new)] == [0, 0]


async def test_a_dump_from_a_move_is_loaded_even_if_the_old_store_is_lost(bucket: Bucket, tmp_path: Path) -> None:
    new = Bucket(tmp_path / "new")
    async with bucket.served(tmp_path / "lost") as site:
        dump, _ = await interrupt_a_move(site, bucket, new)
    shutil.rmtree(bucket.path)
    async with serving(tmp_path / "other", volume=False) as site:
        loaded = await ask(site, partial(load, dump))
        assert (store_owner.store_urls(loaded.volume), bucket.store.url in loaded.warnings[0]) == ([new.store.url], True)
        with pytest.raises(typer.Exit):
            await check_copy(site)


async def test_gc_keeps_the_objects_of_backups_after_a_rehearsal_has_found_damage(
    bucket: Bucket, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A backup's snapshot shares the keys of unchanged files. If one is lost, the file's objects look leaked."""
    async with bucket.served(tmp_path / "data") as site:
        await fill(bucket, site, 1)
        [(key, _)] = site.server.store.scan(keys.CHUNK)
        site.server.store.delete(key)
        await detach(await site.peer())
        url = f"keel://{site.listen}/vol"
        with pytest.raises(typer.Exit):
            await asyncio.to_thread(backup_commands.verify, url, admin_at=site.admin)
        with pytest.raises(typer.Exit) as outcome:
            await asyncio.to_thread(gc, url, delete=True, older_than="0s", processes=1, admin_at=site.admin)
        assert (outcome.value.exit_code, len(list(bucket.store.list("vol/chunks/")))) == (ExitCode.PARTIAL, 1)
        capsys.readouterr()
        await asyncio.to_thread(backup_commands.list_backups, url, admin_at=site.admin)
        assert "some of these backups may be unusable" in capsys.readouterr().err
        # A full store refuses the rehearsal that would lift this, so there must be another way out.
        with pytest.raises(typer.Exit):
            await asyncio.to_thread(gc, url, delete=True, older_than="0s", processes=1, admin_at=site.admin)
        assert "keelfs backup setup SERVER --off" in capsys.readouterr().err
        await ask(site, lambda client: client.set_backups("", b""))
        await asyncio.to_thread(gc, url, delete=True, older_than="0s", processes=1, admin_at=site.admin)
        assert not list(bucket.store.list("vol/chunks/"))


async def test_the_commands_for_backups_say_that_imported_data_is_not_protected(
    bucket: Bucket, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        for sources in ([], ["s3://lake/published"]):
            await ask(site, lambda client, urls=sources: client.set_volume("vol", json.dumps({"sources": urls})))
            for command in (backup_commands.run, backup_commands.verify):
                await asyncio.to_thread(command, f"keel://{site.listen}/vol", admin_at=site.admin)
                assert ("imported in place" in capsys.readouterr().err) == bool(sources)
            group = protection.of_status(await ask(site, lambda client: client.status()))
            assert group is not None
            assert ["imported in place" in volume.note for volume in protection.of_volumes(group, ())] == [bool(sources)]
    assert "imported in place" in str((await bucket.restore(tmp_path / "data")).summary())
