"""No backup is lost to an intruder in the store, a replaced cluster or a partial failure. The servers run in this process."""

from __future__ import annotations

import asyncio
import itertools
import json
import shutil
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from keelfs.admin.backup import removal
from keelfs.admin.backup.rehearsal import rehearse
from keelfs.admin.backup.replay import ArchiveReplay
from keelfs.admin.node import protection
from keelfs.admin.stores import store_owner
from keelfs.base.errors import ClientError
from keelfs.base.forked import silent
from keelfs.cli.commands.volume import destroy_volume
from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.core.cluster import backups
from keelfs.core.snapshots import catalog
from keelfs.metaserver.backup import retention
from keelfs.metaserver.backup.archive import Archive, archives_in
from keelfs.metaserver.backup.archiver import Archiver
from keelfs.metaserver.backup.rehearsals import Rehearsals
from keelfs.metaserver.backup.restore_plan import RecoveryTarget
from keelfs.objects import ownership, policies, sharing
from keelfs.objects.object_store import ObjectStoreError
from keelfs.protos import changelog_pb2
from keelfs.raft.errors import ReplicationError
from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.mirrored import create_mirror_data, promote
from tests.kit.servers.stream_peer import Harness
from tests.kit.waiting import DEADLINE_S, until
from tests.unit.metaserver.archived import (
    KEY,
    Bucket,
    Fault,
    ask,
    back_up,
    deletable,
    detach,
    files_in,
    fill,
    flush,
    remove,
    replace_cluster,
    snapshots,
)

REPLACED = "has taken over these backups|somebody else has changed the backups"
CLONED = "clones of one disk"


def archiver(site: Harness) -> Archiver:
    leader_archiver: Archiver = site.server.leader_state.archiver
    return leader_archiver


def data_keys(bucket: Bucket) -> list[str]:
    return [info.key for info in bucket.store.list("vol/")]


async def wait_for_round(site: Harness, monkeypatch: pytest.MonkeyPatch, kind: str = "_round") -> None:
    """Wait until the leader has completed another backup round over all volumes."""
    leader, started_rounds = site.server.leader_state.volume_backups, list[object]()
    real = getattr(leader, kind)
    with monkeypatch.context() as patch:
        patch.setattr(leader, kind, lambda volumes: started_rounds.append(volumes) or real(volumes))
        await until(lambda: len(started_rounds) > 1, "a whole round")


async def new_base(site: Harness) -> None:
    timeline = archiver(site).timeline
    assert timeline is not None
    before = timeline.base
    assert not (await site.server.leader_state.writes.call(ops.Reap((), 1))).errno  # gives the new base a different index
    archiver(site).want_base()
    await until(lambda: timeline.base != before, "a new base")


async def has_key(archive: Archive, key: bytes) -> bool:
    """Whether the latest state in an archive has this recovery key."""

    def replayed() -> bool:
        with tempfile.TemporaryDirectory() as place, ArchiveReplay(archive, RecoveryTarget(1), Path(place), silent) as replay:
            replay.run()
            return (backups.settings(replay.store) or backups.BackupSettings()).secret == key

    return await asyncio.to_thread(replayed)


# --- an intruder who has only the store's keys ---


@pytest.mark.full
async def test_forged_archive_objects_affect_neither_backup_expiry_nor_restores(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await ask(site, lambda client: client.set_volume("vol", json.dumps({"backup_count": 2})))
        first = await fill(bucket, site, 1)
    [real], archive = bucket.earlier(), bucket.archive
    forger = Archive(bucket.store, archive.id, bytes(32))
    later = forger.add_timeline(1, "forger", changelog_pb2.ArchivedTimeline())
    forger.add_base(1, "999999-00000000", 1, changelog_pb2.ArchivedBase(), [])
    for number in (7, 8):
        forger.add(real._replace(number=number), next(archive.describe([real])))
    async with bucket.served(tmp_path / "data") as site:
        second = await fill(bucket, site, 2)
        assert [backup.name for backup in bucket.earlier()] == snapshots(site) == [first, second]
        assert later not in archive.timelines(1)
        await bucket.assert_restorable(site)


# --- a cluster that was replaced ---


@pytest.mark.full
async def test_a_replaced_cluster_cannot_end_its_successors_backups_or_delete_its_data(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "old") as old:
        await fill(bucket, old, 1)
        await bucket.restore(tmp_path / "new", force=True)
        async with bucket.served(tmp_path / "new") as new:
            await fill(bucket, new, 2)
            before = bucket.archive.volumes(), data_keys(bucket)
            assert not (await ask(old, lambda client: client.set_backups("", b""))).former_archive_ended
            await asyncio.to_thread(destroy_volume, "keel://nowhere/vol", yes=True, force=True, admin_at=old.admin)
            assert not list(reads.volumes(old.server.store))
            assert (bucket.archive.ending(), bucket.archive.volumes(), data_keys(bucket)) == ("", *before)
            assert (await ask(new, lambda client: client.set_backups("", b""))).former_archive_ended
            assert bucket.archive.ending() == "its backups were turned off"


async def test_a_cluster_that_has_not_noticed_its_replacement_removes_no_backup(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await fill(bucket, site, 1)
        await fill(bucket, site, 2)
        replace_cluster(bucket)
        before = bucket.archive.volumes()
        with pytest.raises(ClientError, match=REPLACED):
            await ask(site, lambda client: client.destroy_volume("vol", force=True))
        with pytest.raises(ClientError, match=REPLACED):
            await ask(site, lambda client: client.delete_backup(next(bucket.archive.describe(before[1]))))
        await ask(site, lambda client: client.set_volume("vol", json.dumps({"backup_count": 1})))
        await wait_for_round(site, monkeypatch)
        assert (bucket.archive.volumes(), len(snapshots(site))) == (before, 2)


async def test_a_cluster_that_has_not_noticed_its_replacement_adds_no_backup(bucket: Bucket, tmp_path: Path) -> None:
    """The successor would not keep the base of such a backup, and would expire one of its own backups to make room."""
    async with bucket.served(tmp_path / "data") as site:
        first = await fill(bucket, site, 1)
        replace_cluster(bucket)
        with pytest.raises(ClientError, match=REPLACED):
            await back_up(site)
        assert [backup.name for backup in bucket.earlier()] == [first]


async def test_an_idle_cluster_notices_its_replacement(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.metaserver.backup.archiver.CHECK_S", 0.02)
    async with bucket.served(tmp_path / "data") as site:
        await until(lambda: bucket.archive.volumes()[0], "the volume to be listed")
        replace_cluster(bucket)
        await until(lambda: "has taken over" in archiver(site).error, "the leader to notice")
        assert not (await ask(site, lambda client: client.status())).backup.has_state


@pytest.mark.full
async def test_a_server_and_its_disk_clone_do_not_keep_writing_the_same_timeline(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def upload_nothing(*_: object) -> None:
        await asyncio.sleep(0)

    monkeypatch.setattr("keelfs.metaserver.backup.archiver.CHECK_S", 0.02)
    async with bucket.served(tmp_path / "data") as site:
        await fill(bucket, site, 1)
    clone_disk(tmp_path / "data", tmp_path / "copy")
    upload = Archiver._upload
    monkeypatch.setattr(Archiver, "_upload", upload_nothing)  # so that the copy lacks nothing that the store has
    async with bucket.served(tmp_path / "data") as site:
        await until(lambda: archiver(site).timeline, "the original to continue its timeline")
        async with bucket.served(tmp_path / "copy") as copy:
            await until(lambda: CLONED in archiver(copy).error and CLONED in archiver(site).error, "both to stop")
            monkeypatch.setattr(Archiver, "_upload", upload)
            await (await copy.peer()).create(b"file-3")
            with pytest.raises(ClientError, match=CLONED):
                await flush(copy)
            assert (files_in(await bucket.state()), len(bucket.archive.timelines(1))) == ({1}, 3)


@pytest.mark.full
async def test_a_server_and_its_disk_clone_delete_nothing_until_one_gets_new_backups(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.metaserver.backup.archiver.CHECK_S", 0.02)
    async with bucket.served(tmp_path / "data") as site:
        number = await bucket.write(peer := await site.peer(), 1)
        await detach(peer)
    clone_disk(tmp_path / "data", tmp_path / "copy")
    async with bucket.served(tmp_path / "data") as site:
        await detach(await site.peer())
        await flush(site)
        async with bucket.served(tmp_path / "copy") as copy:
            await until(lambda: CLONED in archiver(copy).error and CLONED in archiver(site).error, "both to stop")
    for name in ("copy", "data"):  # a restart releases neither
        async with bucket.served(tmp_path / name) as site:
            await remove(peer := await site.peer(), 1)
            with pytest.raises(ClientError, match=CLONED):
                await ask(site, lambda client: client.kept_for_backups("vol"))  # gc begins with this call
            assert (archiver(site).needed_ns(), await deletable(peer)) == (-1, [])
            await detach(peer)
    async with bucket.served(tmp_path / "data") as site:
        await ask(site, lambda client: [client.set_backups("", b""), client.set_backups(bucket.store.url, KEY)])
        await flush(site)
        peer = await site.peer()
        assert await until(lambda: deletable(peer)) == [number]


@pytest.mark.parametrize("other", ["successor", "predecessor"])
async def test_another_leader_of_the_same_cluster_is_not_mistaken_for_a_clone(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    async def deposed() -> None:
        raise ReplicationError("another node leads")

    monkeypatch.setattr("keelfs.metaserver.backup.archiver.CHECK_S", 0.02)
    async with bucket.served(tmp_path / "data") as site:
        await flush(site)
        newest = bucket.archive.add_timeline(1, site.server.cluster_id, changelog_pb2.ArchivedTimeline())
        if other == "successor":
            monkeypatch.setattr(archiver(site)._resources.replicator, "read_barrier", deposed)
            bucket.archive.set_writer(1, newest, other)
        await until(lambda: ("another node leads" if other == "successor" else "has taken over") in archiver(site).error)
        assert bucket.archive.timelines(1)[-1] == newest


@pytest.mark.full
async def test_a_second_restore_takes_over_the_archive_from_an_unstarted_restored_cluster(
    bucket: Bucket, tmp_path: Path
) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        await fill(bucket, site, 1)
    for name in ("first", "second"):
        assert not (await bucket.restore(tmp_path / name)).problems
    before = bucket.keys()
    for name in ("lost", "first"):
        async with bucket.served(tmp_path / name) as site:
            with pytest.raises(ClientError, match=REPLACED):
                await flush(site)
    assert bucket.keys() == before
    async with bucket.served(tmp_path / "second") as site:
        await fill(bucket, site, 2)
        await bucket.assert_restorable(site)
        assert await bucket.files_of_backups() == [{1}, {1, 2}]


@pytest.mark.full
async def test_a_restore_to_before_a_promotion_stops_the_backups_of_the_promoted_cluster(
    bucket: Bucket, tmp_path: Path
) -> None:
    async with bucket.served(tmp_path / "source") as site:
        await fill(bucket, site, 1)
        create_mirror_data(site, tmp_path / "mirror")
        restore_point_ns = time.time_ns()
    async with bucket.served(tmp_path / "mirror") as site:
        await promote(site, force=True)
        await flush(site)
    await bucket.restore(tmp_path / "restored", until_ns=restore_point_ns)
    async with bucket.served(tmp_path / "mirror") as site:
        with pytest.raises(ClientError, match=REPLACED):
            await flush(site)


async def test_a_deposed_leader_begins_no_timeline(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def deposed() -> None:
        raise ReplicationError("another node leads")

    async with bucket.served(tmp_path / "data") as site:
        await fill(bucket, site, 1)
        timeline, peer = archiver(site).timeline, await site.peer()
        assert timeline is not None
        await flush(site)
        after = timeline.end.index
        ahead = changelog_pb2.ArchivedSegment(digest=b"its successor's", batches=[{"last": after + 100}])
        bucket.archive.add_segment(timeline.base, after, ahead)
        Fault(monkeypatch, "put", "/log/")  # after a failure, the archiver reads its position again
        monkeypatch.setattr(archiver(site)._resources.replicator, "read_barrier", deposed)
        await peer.create(b"file-2")
        await until(lambda: "another node leads" in archiver(site).error or len(bucket.archive.timelines(1)) > 1)
        assert (len(bucket.archive.timelines(1)), len(bucket.earlier())) == (1, 1)


async def test_a_leader_that_is_deposed_while_it_begins_a_timeline_does_not_register_as_its_writer(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its successor would mistake it for a clone, and end the backups for good."""

    async def read_barrier() -> None:
        if len(bucket.archive.timelines(1)) > 1:
            raise ReplicationError("another node leads")

    async with bucket.served(tmp_path / "data") as site:
        await fill(bucket, site, 1)
        monkeypatch.setattr(archiver(site)._resources.replicator, "read_barrier", read_barrier)
        archiver(site).on_damage(site.server.store.index_applied)
        await until(lambda: archiver(site).error or archiver(site).timeline)
        assert not bucket.archive.writer(1, bucket.archive.timelines(1)[1])


async def test_a_leader_that_returns_from_an_old_copy_of_its_backups_sees_no_clone(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await fill(bucket, site, 1)
        copy = Bucket(shutil.copytree(bucket.path, tmp_path / "copy"))
        for number in (2, 3):  # each begins a timeline that the copy lacks
            await bucket.write(await site.peer(), number)
            archiver(site).on_damage(site.server.store.index_applied)
            await flush(site)
        await ask(site, lambda client: [client.set_backups(target.store.url, KEY) for target in (copy, bucket)])
        await bucket.assert_restorable(site)


async def test_the_archive_of_a_running_cluster_cannot_be_deleted_despite_an_end_marker(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        assert bucket.archive.end(site.server.cluster_id, "a copy of its data directory has turned the backups off")
        with pytest.raises(ClientError, match="may still write these backups"):
            await asyncio.to_thread(removal.require_unused, bucket.archive)


# --- the snapshots of backups ---


async def test_an_unlisted_backup_snapshot_is_ignored_and_then_deleted(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        first, leader = await fill(bucket, site, 1), site.server.leader_state.volume_backups
        [volume] = reads.volumes(site.server.store)
        since_s = (await ask(site, lambda client: client.status())).backup.since_s
        await until(lambda: time.time() > since_s + 1, "a second in which no former archive can have made a backup")
        newest_backup = leader.newest(volume)
        # A leader leaves such a snapshot behind if it stops before it has listed the backup.
        create = ops.CreateSnapshot(volume.root, b"backup-29990101T000000Z_2", ops.ROOT, b"/", catalog.Scope.BACKUP)
        async with leader._lock:
            assert not (await site.server.leader_state.writes.call(create)).errno
            assert (len(snapshots(site)), leader.newest(volume)) == (2, newest_backup)
        await until(lambda: len(snapshots(site)) < 2, "the snapshot to be deleted")
        assert [backup.name for backup in bucket.earlier()] == snapshots(site) == [first]


async def test_a_backup_is_listed_later_if_the_store_refuses_at_first(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The backup's base must not be pruned in the meantime."""
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 1)
        fault = Fault(monkeypatch, "put", "Z_1_")
        with pytest.raises(ClientError, match="the store refuses"):
            await back_up(site)
        await bucket.write(peer, 2)
        for _ in range(3):
            await new_base(site)
        await until(lambda: len(bucket.archive.bases()) < 4, "pruning")
        fault.end()
        await until(bucket.earlier)
        assert (await bucket.files_of_backups(), len(snapshots(site))) == ([{1}], 1)


@pytest.mark.full
@pytest.mark.parametrize("is_off", [True, False], ids=["off", "another archive"])
async def test_the_snapshots_of_a_former_archive_are_kept_for_their_retention_period(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_off: bool
) -> None:
    other = Bucket(tmp_path / "other")
    async with bucket.served(tmp_path / "data") as site:
        former = await fill(bucket, site, 1)
        await ask(site, lambda client: client.set_backups("" if is_off else other.store.url, KEY))
        new_backups = [] if is_off else [await fill(bucket, site, 2)]
        await wait_for_round(site, monkeypatch, "_round_while_off" if is_off else "_round")
        assert snapshots(site) == [former, *new_backups]
        monkeypatch.setattr(retention, "covered_s", lambda *_: 0)
        await until(lambda: former not in snapshots(site), "the snapshot to be deleted")
        await wait_for_round(site, monkeypatch, "_round_while_off" if is_off else "_round")
        assert snapshots(site) == new_backups


async def test_destroy_is_refused_if_the_volume_is_mounted_during_backup_removal(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await until(lambda: bucket.archive.volumes()[0], "the volume to be listed")
        slow = Fault(monkeypatch, "delete", "/volumes/", hangs=True)
        destroying = asyncio.create_task(ask(site, lambda client: client.destroy_volume("vol", force=False)))
        await slow.wait_for_hits()
        await site.peer()
        slow.end()
        with pytest.raises(ClientError, match=r"1 session.* earlier backups were already removed"):
            await destroying
        await until(lambda: bucket.archive.volumes()[0], "the volume to be listed again")


# --- bases ---


async def test_the_log_is_archived_but_not_reported_restorable_until_the_first_base(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.metaserver.admin.backup_admin.WAIT_S", 0.0)
    slow = Fault(monkeypatch, "put", "/parts/", hangs=True)
    async with bucket.served(tmp_path / "data") as site:
        await slow.wait_for_hits()
        number = await bucket.write(peer := await site.peer(), 1)
        await bucket.write(peer, 2)
        await remove(peer, 1)
        await until(lambda: any(reads.pending_deletions(site.server.store, 0)), "a slice in the delete queue")
        index = site.server.store.index_applied
        await until(lambda: any(segment.last >= index for segment in bucket.archive.segments(1)), "the log to reach the store")
        status = await ask(site, lambda client: client.status())
        group = protection.of_status(status)
        assert group is not None
        assert [volume.server_loss_text for volume in protection.of_volumes(group, ())] == ["perhaps everything"]
        assert (status.backup.has_state, bucket.archive.bases(), await deletable(peer)) == (False, [], [])
        slow.end()
        await bucket.assert_restorable(site)
        assert (await ask(site, lambda client: client.status())).backup.has_state
        assert (await until(lambda: deletable(peer)), len(bucket.archive.bases())) == ([number], 1)


async def test_a_first_base_does_not_start_over_when_an_upload_of_the_log_fails(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.metaserver.admin.backup_admin.WAIT_S", 0.0)
    slow, fault = Fault(monkeypatch, "put", "/parts/", hangs=True), Fault(monkeypatch, "put", "/log/")
    async with bucket.served(tmp_path / "data") as site:
        await slow.wait_for_hits()
        await bucket.write(await site.peer(), 1)
        await fault.wait_for_hits(3)
        fault.end()
        slow.end()
        await until(lambda: archiver(site).timeline and not archiver(site).error, "a base")
        await bucket.assert_restorable(site)
        assert slow.hits == 1


async def test_retries_of_a_failing_first_base_upload_do_not_create_more_timelines(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Timeline records are never deleted and their numbers have only six digits, so retries must not use them up."""
    fault = Fault(monkeypatch, "put", "/parts/")
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(await site.peer(), 1)
        await fault.wait_for_hits(fault.hits + 3)
        fault.end()
        await until(lambda: archiver(site).timeline and not archiver(site).error, "a base")
        await bucket.assert_restorable(site)
        assert len(bucket.archive.timelines(1)) == 1


async def test_a_failed_pruning_is_reported_and_repeated_without_another_base(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.metaserver.backup.archiver.CHECK_S", 0.02)
    async with bucket.served(tmp_path / "data") as site:
        await new_base(site)
        fault = Fault(monkeypatch, "delete", "/bases/")
        await new_base(site)
        await fault.wait_for_hits()
        await until(lambda: "the bases cannot be renewed: the store refuses" in archiver(site).error, "the report")
        before = bucket.archive.bases()
        fault.end()
        await until(lambda: not archiver(site).error, "another attempt")
        assert (len(before), bucket.archive.bases()) == (3, before[1:])


async def test_a_failed_rehearsal_triggers_a_new_base_only_if_the_backup_is_damaged(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expiry = SimpleNamespace(text="a rule deletes all objects", is_fatal=True, is_unknown=False)
    monkeypatch.setattr(policies, "check", lambda *_, **__: [expiry])
    async with bucket.served(tmp_path / "data") as site:
        await flush(site)
        rehearsal, [first] = await asyncio.to_thread(rehearse, bucket.archive, 1, None, silent), bucket.archive.bases()
        assert (rehearsal.errors, rehearsal.is_damaged) == ([expiry.text], False)
        await ask(site, lambda client: client.note_rehearsal(bucket.archive.id, expiry.text, "", needs_base=False))
        assert (archiver(site)._is_base_due(), bucket.archive.bases()) == (False, [first])
        bucket.file(f"parts/{first.path}/0").unlink()
        assert (await asyncio.to_thread(rehearse, bucket.archive, 1, None, silent)).is_damaged
        await ask(site, lambda client: client.note_rehearsal(bucket.archive.id, "damage", "", needs_base=True))
        await until(lambda: len(bucket.archive.bases()) == 2, "a new base")


@pytest.mark.parametrize(("error", "first_s"), [("", 800), ("damage", 100)])
async def test_a_failed_rehearsal_is_repeated_sooner_but_not_at_once(
    monkeypatch: pytest.MonkeyPatch, error: str, first_s: int
) -> None:
    seconds = itertools.count(0, 50)
    resources: Any = SimpleNamespace(
        config=SimpleNamespace(rehearsal_command=["verify"], rehearsal_interval_s=800),
        time=SimpleNamespace(clock_ns=lambda: next(seconds) * 10**9),
        clock=lambda: 0.0,
        store=None,
    )
    archiving: Any = SimpleNamespace(is_on=True, timeline=object())
    monkeypatch.setattr("keelfs.metaserver.backup.rehearsals.SOON_S", 0.0)
    monkeypatch.setattr(backups, "rehearsal", lambda _: SimpleNamespace(at_s=0, error=error))
    monkeypatch.setattr(Rehearsals, "_rehearse", lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        await Rehearsals(resources, archiving).run()
    assert next(seconds) == first_s + 50


@pytest.mark.full
async def test_a_leader_begins_a_new_timeline_if_the_archived_log_has_a_gap(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        for number in (1, 2):
            await fill(bucket, site, number)
    bucket.store.delete([bucket.archive.segments(1)[-2].stored.key])
    async with bucket.served(tmp_path / "data") as site:
        await bucket.assert_restorable(site)
        assert len(bucket.archive.timelines(1)) == 2


@pytest.mark.full
async def test_losing_the_timeline_records_does_not_make_a_restore_use_an_old_state(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        await fill(bucket, site, 1)
    await bucket.restore(tmp_path / "data")
    async with bucket.served(tmp_path / "data") as site:
        await fill(bucket, site, 2)
    shutil.rmtree(bucket.file("timelines"))
    async with bucket.served(tmp_path / "data") as site:
        await fill(bucket, site, 3)
        assert files_in(await bucket.state()) == {1, 2, 3}
    before = bucket.keys()
    async with bucket.served(tmp_path / "lost") as site:
        with pytest.raises(ClientError, match=REPLACED):
            await flush(site)
    assert bucket.keys() == before


# --- keys and records ---


async def test_a_new_recovery_key_does_not_get_into_the_former_archive(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.metaserver.admin.backup_admin.WAIT_S", 0.0)
    new_key = bytes(range(100, 132))
    async with bucket.served(tmp_path / "data") as site:
        await flush(site)
        former, peer = bucket.archive, await site.peer()
        with monkeypatch.context() as patch:
            patch.setattr("keelfs.metaserver.backup.archiver.CHECK_S", 0.0)
            slow = Fault(monkeypatch, "list", "/timelines/", hangs=True)  # the check before an upload
            await peer.create(b"file-1")
            await slow.wait_for_hits()
        await ask(site, lambda client: client.set_backups(bucket.store.url, new_key))
        slow.end()
        await flush(site)
    [name] = archives_in(bucket.store).keys() - {former.id}
    assert await has_key(Archive(bucket.store, name, new_key), new_key)
    assert not await has_key(former, new_key)


async def test_a_restore_protects_the_data_of_another_archive_that_the_ownership_record_names(
    bucket: Bucket, tmp_path: Path
) -> None:
    other = Bucket(tmp_path / "other")
    async with bucket.served(tmp_path / "lost") as site:
        await fill(bucket, site, 1)
        await ask(site, lambda client: client.set_backups(other.store.url, KEY))
        await ask(site, lambda client: store_owner.take_ownership_at(client, client.volume("vol")))
        number = await bucket.write(await site.peer(), 2)
        await flush(site)
    shutil.rmtree(bucket.file("ended"))  # as if that store had been unreachable
    [problem] = (await bucket.restore(tmp_path / "data")).problems
    assert f"names the backups {other.archive.id}, and not these" in problem
    assert sharing.is_borrowed(bucket.store, "vol", other.archive.id)
    assert sharing.last_shared(bucket.store, "vol") >= number
    assert getattr(ownership.read(bucket.store, "vol"), "archive", "") == bucket.archive.id


@pytest.mark.full
async def test_backups_continue_after_a_restore_from_an_archive_that_lacks_the_cluster_record(
    bucket: Bucket, tmp_path: Path
) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        await fill(bucket, site, 1)
    shutil.rmtree(bucket.path / "_backups" / "clusters")
    assert not (await bucket.restore(tmp_path / "data")).problems
    async with bucket.served(tmp_path / "data") as site:
        await bucket.assert_restorable(site)


async def test_a_restore_that_cannot_write_to_the_archive_fails_before_it_reads_a_base(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        await fill(bucket, site, 1)
    _, reading = Fault(monkeypatch, "put", "_backups/"), Fault(monkeypatch, "get", "/parts/")
    with pytest.raises(ObjectStoreError, match="the store refuses"):
        await bucket.restore(tmp_path / "data")
    assert not reading.hits


@pytest.mark.parametrize("command", [back_up, flush])
@pytest.mark.usefixtures("short_grace")
async def test_a_command_that_waits_for_the_backups_continues_at_the_next_leader(
    tmp_path: Path, bucket: Bucket, monkeypatch: pytest.MonkeyPatch, command: Any
) -> None:
    """Regression: it waited for the former leader's archiver, which had stopped, until its timeout of an hour."""
    monkeypatch.setattr("keelfs.rpc.admin_client._LONG_TIMEOUT_S", DEADLINE_S)
    async with bucket.served(tmp_path / "data") as site:
        await flush(site)
        former = archiver(site)
        monkeypatch.setattr(former, "_upload", lambda *_: asyncio.Event().wait())
        await (await site.peer()).create(b"new")
        index = site.server.store.index_applied
        waiting = asyncio.create_task(command(site))
        await until(lambda: former._flush_index >= index, "the command's flush")
        site.server._leadership._change(leading=True)
        await waiting
        assert archiver(site) is not former
        assert archiver(site).has(index)
