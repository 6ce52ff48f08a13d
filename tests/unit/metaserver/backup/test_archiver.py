"""What a leader writes to the archive, and what it keeps for it (invariants B1 to B3). The servers are in this process."""

from __future__ import annotations

import asyncio
import errno
import itertools
import json
import shutil
import sys
import threading
import time
from contextlib import ExitStack, closing
from datetime import datetime
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest

from keelfs.admin.backup.rehearsal import RehearsalReport, rehearse
from keelfs.admin.backup.replay import ArchiveReplay, BaseReplaced
from keelfs.admin.fsck.source import StoppedNode
from keelfs.admin.node import node_directory, protection
from keelfs.admin.node.node_settings import complete
from keelfs.admin.volume import relocation
from keelfs.base.errors import ClientError
from keelfs.base.forked import silent
from keelfs.core import entry as ops
from keelfs.core import keys, reads
from keelfs.core.model import KeyChange
from keelfs.core.ops.repair import digest
from keelfs.core.snapshots import catalog
from keelfs.metaserver.backup import retention
from keelfs.metaserver.backup.archive import ArchiveDamaged, Base
from keelfs.metaserver.backup.inventory import read_listing
from keelfs.metaserver.backup.restore_plan import RecoveryTarget
from keelfs.metaserver.backup.timeline_end import keep_end
from keelfs.metaserver.changelog.log import Changelog
from keelfs.metaserver.changelog.segments import Trimmed
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.object_store import ObjectStoreError
from keelfs.protos import changelog_pb2
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.mirrored import create_mirror_data, promote
from tests.kit.servers.raft_groups import groups
from tests.kit.servers.stream_peer import Harness, Peer, ino_of, serving
from tests.kit.waiting import let_pass_async, until
from tests.unit.metaserver.archived import KEY, Bucket, ask, back_up, deletable, files_in, flush, remove
from tests.unit.metaserver.fake_cluster import cluster


class Outage:
    """Fails every put whose key contains `part`, and counts the failures in `refused`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.part: str | None = None
        self.refused = 0
        put = LocalDir.put

        def failing(store: LocalDir, key: str, parts: Any) -> None:
            if self.part is not None and self.part in key:
                self.refused += 1
                raise ObjectStoreError("the store is away", transient=False)
            put(store, key, parts)

        monkeypatch.setattr(LocalDir, "put", failing)

    async def wait_for_failures(self, attempts: int = 3) -> None:
        target_count = self.refused + attempts
        await until(lambda: self.refused >= target_count)


async def status(site: Harness) -> Any:
    return await ask(site, lambda client: client.status())


async def set_volume(site: Harness, **changes: int) -> None:
    await ask(site, lambda client: client.set_volume("vol", json.dumps(changes)))


async def run_rehearsal(bucket: Bucket, site: Harness, *, is_scheduled: bool = False) -> RehearsalReport:
    return await ask(site, lambda client: rehearse(bucket.archive, 1, client, silent, is_scheduled=is_scheduled))


def count_backup_snapshots(site: Harness, peer: Peer) -> int:
    return len(list(catalog.numbers(site.server.store, peer.attached.volume_id, peer.root, catalog.Scope.BACKUP)))


async def wait_for_pending_deletion(site: Harness) -> None:
    await until(lambda: any(reads.pending_deletions(site.server.store, 0)), "a slice in the delete queue")


async def test_an_idle_cluster_uploads_nothing_until_the_next_change(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await until(lambda: bucket.archive.volumes()[0], "the volume to be listed")
        await flush(site)
        before, writes = bucket.keys(), site.server.leader_state.writes
        for op in (ops.Reap((), 1), ops.NoteRehearsal(bucket.archive.id, "", "", 0), ops.NoteMirror("m", "h:1", 1, 1)):
            assert not (await writes.call(op)).errno
        await ask(site, lambda client: client.flush_backups())
        await let_pass_async(0.1, "several intervals")
        assert (bucket.keys(), (await status(site)).backup.lag_ms) == (before, 0)
        await bucket.write(await site.peer(), 1)
        await until(lambda: len(bucket.keys()) > len(before), "an upload that nobody has asked for")
        await bucket.assert_restorable(site)


@pytest.mark.full
async def test_the_delete_queue_waits_for_the_archive(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    outage = Outage(monkeypatch)
    async with bucket.served(tmp_path / "data") as site:
        number = await bucket.write(peer := await site.peer(), 1)
        await flush(site)
        outage.part = "/log/"
        await remove(peer, 1)
        await wait_for_pending_deletion(site)
        await outage.wait_for_failures()
        assert (await deletable(peer), files_in(await bucket.state())) == ([], {1})
        assert "the store is away" in (await status(site)).backup.error
        with pytest.raises(ClientError, match="not current: the store is away"):
            await back_up(site)
        assert not count_backup_snapshots(site, peer), "it would push out a listed backup"
        outage.part = None
        assert await until(lambda: deletable(peer)) == [number]
        assert (files_in(await bucket.state()), (await status(site)).backup.error) == (set(), "")


@pytest.mark.full
async def test_a_backup_keeps_its_data_until_it_expires(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await set_volume(site, backup_count=2)
        number = await bucket.write(peer := await site.peer(), 1)
        await back_up(site)
        await remove(peer, 1)
        await until(lambda: not any(reads.orphans(site.server.store)), "the file to be reaped")
        names = [await back_up(site)]
        assert (len(bucket.earlier()), await deletable(peer)) == (2, [])
        names.append(await back_up(site))
        assert ([backup.name for backup in bucket.earlier()], count_backup_snapshots(site, peer)) == (names, 2)
        assert await until(lambda: deletable(peer)) == [number]
        await set_volume(site, backup_count=1)
        await until(lambda: count_backup_snapshots(site, peer) == 1, "a lower count to take effect")
        assert [backup.name for backup in bucket.earlier()] == names[1:]
        await ask(site, lambda client: client.destroy_volume("vol", force=True))
        assert bucket.archive.volumes() == ([], [])


async def test_only_a_volume_that_has_changed_gets_another_backup(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 1)
        await site.make_volume("manual", store=bucket.store.url, backup_interval_s=0)
        await set_volume(site, backup_interval_s=1)
        await until(bucket.earlier)
        await let_pass_async(1.3, "more than the interval")
        assert len(bucket.earlier()) == 1
        await peer.create(b"file-2")
        await until(lambda: len(bucket.earlier()) == 2)
        assert await bucket.files_of_backups() == [{1}, {1, 2}]


async def test_a_hanging_backup_store_blocks_neither_requests_nor_shutdown(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hangs, has_ended = threading.Event(), threading.Event()

    def hang(*_: object) -> None:
        hangs.set()
        has_ended.wait()

    try:
        async with asyncio.timeout(60), bucket.served(tmp_path / "data") as site:
            monkeypatch.setattr(LocalDir, "put", hang)
            peer = await site.peer()
            await until(hangs.is_set)
            assert not (await peer.create(b"file-1")).errno
            await site.make_volume("more")
            await let_pass_async(0.002, "the lag counts milliseconds")
            assert (await status(site)).backup.lag_ms
    finally:
        has_ended.set()


@pytest.mark.full
async def test_a_restart_continues_the_timeline_unless_the_changelog_is_trimmed(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outage, read = Outage(monkeypatch), Changelog.read
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(await site.peer(), 1)
        await back_up(site)
    async with bucket.served(tmp_path / "data") as site:
        await bucket.assert_restorable(site)
        assert len(bucket.archive.bases()) == 1
        outage.part = "_backups"
        await bucket.write(await site.peer(), 2)
        first = site.server.store.index_applied

        async def trimmed(log: Changelog, after: int, *more: Any) -> Any:
            if after < first:
                raise Trimmed(after, first)
            return await read(log, after, *more)

        monkeypatch.setattr(Changelog, "read", trimmed)
        await outage.wait_for_failures()
        outage.part = None
        await until(lambda: not site.server.leader_state.archiver.error)
        await bucket.assert_restorable(site)
        assert (len(bucket.timelines()), await bucket.files_of_backups()) == (2, [{1}])
        assert await ask(site, lambda client: client.kept_for_backups("vol")) == 0


async def new_base(bucket: Bucket, site: Harness) -> None:
    """Force a new base by reporting a failed rehearsal, and wait until it is written."""
    archiver = site.server.leader_state.archiver
    before = archiver.timeline.base
    await ask(site, lambda client: client.note_rehearsal(bucket.archive.id, "damage", "", needs_base=True))
    await until(lambda: archiver.timeline.base != before, "a new base")


@pytest.mark.full
async def test_old_bases_are_pruned_and_every_listed_backup_stays_restorable(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "LOG_BYTES_MIN", 2 * retention.SEGMENT_BYTES_MIN)
    async with bucket.served(tmp_path / "data") as site:
        await set_volume(site, backup_count=2)
        peer, [first, *_] = await site.peer(), bucket.archive.bases()
        for number in range(1, 7):
            await bucket.write(peer, number)
            await flush(site)
            if number in (2, 3, 5):
                await back_up(site)
        await until(lambda: bucket.archive.bases()[0] > first and bucket.archive.segments(1)[0].after > first.at, "pruning")
        await until(lambda: len(bucket.archive.bases()) <= 4)
        assert await bucket.files_of_backups() == [{1, 2, 3}, {1, 2, 3, 4, 5}]
        await bucket.assert_restorable(site)


@pytest.mark.full
@pytest.mark.parametrize("step", ["install", "advance", "_apply"])
async def test_a_rehearsal_starts_over_when_the_cluster_prunes_its_base(bucket: Bucket, tmp_path: Path, step: str) -> None:
    """Regression: the rehearsal reported intact backups as damaged, and advised restoring an older state."""
    async with bucket.served(tmp_path / "data") as site:
        peer, loop, numbers = await site.peer(), asyncio.get_running_loop(), itertools.count()
        await bucket.write(peer, next(numbers))
        await flush(site)
        [first] = bucket.archive.bases()

        async def is_pruned() -> bool:
            await bucket.write(peer, next(numbers))
            await flush(site)
            return all(segment.after > first.at for segment in bucket.archive.segments(1))

        def delayed(replay: ArchiveReplay, *arguments: Any) -> Any:
            with patch:  # only the first call is delayed
                patch.enter_context(mock.patch.object(retention, "LOG_BYTES_MIN", 2 * retention.SEGMENT_BYTES_MIN))
                asyncio.run_coroutine_threadsafe(until(is_pruned), loop).result()
            return getattr(replay, step)(*arguments)

        with ExitStack() as patch:
            patch.enter_context(mock.patch.object(ArchiveReplay, step, delayed))
            rehearsal = await run_rehearsal(bucket, site)
        assert first not in bucket.archive.bases()
        assert (rehearsal.errors, rehearsal.is_compared) == ([], True)


async def test_a_rehearsal_starts_over_when_the_cluster_begins_a_timeline(bucket: Bucket, tmp_path: Path) -> None:
    """Regression: a new timeline's log is uploaded before its first base, which the rehearsal mistook for damage."""
    async with bucket.served(tmp_path / "data") as site:
        await flush(site)
    advance = ArchiveReplay.advance

    def advance_after_new_timeline(replay: ArchiveReplay, *arguments: Any) -> None:
        add_log_without_a_base(bucket, time.time_ns())
        advance(replay, *arguments)

    # Every attempt sees a newer timeline.
    with mock.patch.object(ArchiveReplay, "advance", advance_after_new_timeline), pytest.raises(BaseReplaced):
        await asyncio.to_thread(rehearse, bucket.archive, 1, None, silent)


def add_log_without_a_base(bucket: Bucket, created_ns: int) -> None:
    timeline = bucket.archive.add_timeline(1, "other", changelog_pb2.ArchivedTimeline(created_ns=created_ns))
    (segment := changelog_pb2.ArchivedSegment()).batches.add(last=105)
    bucket.archive.add_segment(Base(1, timeline, 100, ""), 100, segment)


def advised_ns(error: Exception) -> int:
    """Return the time that the error message recommends for `--until`, in nanoseconds."""
    text = str(error).rpartition("--until ")[2].strip("'")
    return round(datetime.fromisoformat(f"{text}Z").timestamp() * 1000) * 10**6


async def test_a_point_in_time_restore_refuses_a_timeline_superseded_by_that_time(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(await site.peer(), 1)
        await flush(site)
    add_log_without_a_base(bucket, begun_ns := time.time_ns() + 10**10)
    with pytest.raises(ArchiveDamaged, match="has a newer log") as refused:
        await bucket.state(until_ns=begun_ns)
    assert advised_ns(refused.value) > begun_ns - 10**7, "other Raft groups would lose what they did while this one was idle"
    for until_ns in (begun_ns - 1, advised_ns(refused.value)):
        assert files_in(await bucket.state(until_ns=until_ns)) == {1}


@pytest.mark.full
@pytest.mark.parametrize("until_ns", [0, 1 << 62])
@pytest.mark.parametrize("later", ["base", "backup"])
async def test_a_restore_notices_that_the_end_of_the_log_is_lost(
    bucket: Bucket, tmp_path: Path, later: str, until_ns: int
) -> None:
    """Regression: a lost tail leaves no gap, so the restore returned a state older than a damaged base or a listed backup."""
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 1)
        await back_up(site)  # this backup prevents pruning of the first base
        intact_count = len(bucket.archive.segments(1))
        await bucket.write(peer, 2)
        await (new_base(bucket, site) if later == "base" else back_up(site))
    bucket.store.delete([segment.stored.key for segment in bucket.archive.segments(1)[intact_count:]])
    if later == "base":
        bucket.file(f"bases/{bucket.archive.bases()[-1].path}.*").write_bytes(b"rot")
    with pytest.raises(ArchiveDamaged, match="has a gap") as refused:
        await bucket.state(until_ns=until_ns)
    assert files_in(await bucket.state(until_ns=advised_ns(refused.value))) == {1}


async def test_an_idle_cluster_uploads_its_log_up_to_each_new_base(bucket: Bucket, tmp_path: Path) -> None:
    """Without this, a point-in-time restore could not distinguish an idle cluster from a lost log."""
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(await site.peer(), 1)
        await back_up(site)
        await flush(site)
        await let_pass_async(0.003, "the time of a restore counts milliseconds")
        until_ns = time.time_ns()
        await new_base(bucket, site)  # its only entry causes no upload
        assert bucket.archive.segments(1)[-1].last >= bucket.archive.bases()[-1].at
    assert files_in(await bucket.state(until_ns=until_ns)) == {1}


async def test_no_base_is_written_while_log_uploads_fail(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outage = Outage(monkeypatch)
    async with bucket.served(tmp_path / "data") as site:
        outage.part = "/log/"
        await site.peer()
        site.server.leader_state.archiver.want_base()
        await outage.wait_for_failures(5)
        assert len(bucket.archive.bases()) == 1
        outage.part = None
        await until(lambda: len(bucket.archive.bases()) == 2, "the base")


async def test_restoring_an_earlier_backup_does_not_need_a_listing_of_all_backups(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await back_up(site)
    [backup] = bucket.earlier()
    with mock.patch.object(type(bucket.archive), "volumes", side_effect=AssertionError):
        await bucket.state(backup)


async def test_the_last_state_of_a_timeline_is_kept_despite_a_damaged_backup_description(
    bucket: Bucket, tmp_path: Path
) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await back_up(site)
        await bucket.write(await site.peer(), 1)
        await flush(site)
    bucket.file("volumes/*/latest_*").write_bytes(b"rot")
    keep_end(bucket.archive, 1)
    assert await bucket.files_of_backups() == [set(), {1}]
    assert [description.volume for description in bucket.archive.describe(bucket.earlier())] == ["vol", "vol"]


@pytest.mark.full
@pytest.mark.parametrize("until_ns", [0, 1 << 62])
@pytest.mark.parametrize("is_pruned", [True, False])
async def test_a_replay_notices_a_new_timeline(bucket: Bucket, tmp_path: Path, is_pruned: bool, until_ns: int) -> None:
    """Regression: pruning the whole log of the old timeline left no gap, so the restore silently stopped at the base."""
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(await site.peer(), 1)
        await flush(site)
    archive, target = bucket.archive, RecoveryTarget(1, until_ns=until_ns)

    def replay_during_new_timeline() -> None:
        with ArchiveReplay(archive, target, tmp_path, silent) as replay:
            old = replay.install(read_listing(archive, target))
            new = archive.add_base(1, "000009-99999999", 100, changelog_pb2.ArchivedBase(), [b"state"])
            archive.remove_bases(1, [new] if is_pruned else [old, new])
            replay.advance()

    with pytest.raises(BaseReplaced):
        await asyncio.to_thread(replay_during_new_timeline)


@pytest.mark.full
@pytest.mark.parametrize("damaged", ["bases/{}.*", "parts/{}/0"])
async def test_a_restore_falls_back_from_a_damaged_base_and_a_rehearsal_reports_it(
    bucket: Bucket, tmp_path: Path, capsys: pytest.CaptureFixture[str], damaged: str
) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 1)
        await new_base(bucket, site)
        await bucket.write(peer, 2)
        rehearsal = await run_rehearsal(bucket, site)
        assert (rehearsal.errors, rehearsal.warnings, rehearsal.is_compared, rehearsal.objects) == ([], [], True, 2)
        bucket.file(damaged.format(bucket.archive.bases()[-1].path)).write_bytes(b"rot")
        await bucket.assert_restorable(site)
        assert "using an older base" in capsys.readouterr().err
        assert "is damaged" in (await run_rehearsal(bucket, site)).errors[0]


@pytest.mark.full
async def test_each_new_leader_continues_the_timeline(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    outage = Outage(monkeypatch)
    async with cluster(tmp_path, ("n1", "n2", "n3"), volume=False) as nodes:
        await bucket.set_up(nodes["n1"])
        for number, (old, new) in enumerate([("n1", "n2"), ("n2", "n3"), ("n3", "n1")]):
            await back_up(nodes[old])
            outage.part = "/log/"
            await bucket.write(peer := await nodes[old].peer(), number)  # only the next leader can upload this change
            await peer.send(pb.ClientFrame(detach=True))
            await peer.ending()
            nodes.log.lead(new)
            outage.part = None
            await until(lambda new=new: nodes.leader_state(new) and nodes.leader_state(new).archiver.timeline)
            await bucket.assert_restorable(nodes[new])
        assert len(bucket.archive.bases()) == 1
        assert await bucket.files_of_backups() == [set(), {0}, {0, 1}]


@pytest.mark.full
@pytest.mark.parametrize("behind", [1, 2], ids=["source", "target"])
async def test_a_move_waits_for_the_archives_of_both_groups(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, behind: int
) -> None:
    outage, messages = Outage(monkeypatch), list[str]()
    monkeypatch.setattr(relocation, "_REPORT_S", 0)
    async with groups(tmp_path, 2) as nodes:
        await nodes.create("vol", 1, store=bucket.store.url)
        await nodes.admin(lambda client: client.set_backups(bucket.store.url, KEY))
        await nodes.admin(lambda client: [client.run_backup("vol"), client.of_group(2).flush_backups()])
        outage.part = f"/log/{behind}/"
        move_task = asyncio.create_task(nodes.admin(lambda client: relocation.move(client, "vol", 2, messages.append)))
        try:
            await until(lambda: move_task.done() or "waiting" in "".join(messages))
            await outage.wait_for_failures(25)
            assert not move_task.done()
        finally:
            outage.part = None
            await move_task
        await nodes.admin(lambda client: client.run_backup("vol"))
        latest, earlier = bucket.archive.volumes()
        assert ([entry.group for entry in latest], [entry.group for entry in earlier]) == ([2], [1, 2])


async def make_later_changes(bucket: Bucket, site: Harness) -> None:
    """Write two files with a backup between them. An older copy of the state lacks all of these."""
    await bucket.write(peer := await site.peer(), 2)
    await back_up(site)
    await bucket.write(peer, 3)
    await flush(site)


async def assert_backup_data_is_kept(bucket: Bucket, site: Harness, number: int) -> None:
    """Assert that the first file's slice, `number`, is freed only after all backups that contain it are deleted.

    The state of `site` is from before `make_later_changes`.
    """
    await bucket.assert_restorable(site)
    await remove(peer := await site.peer(), 1)
    await wait_for_pending_deletion(site)
    await flush(site)
    assert (await deletable(peer), await bucket.files_of_backups()) == ([], [{1, 2}, {1, 2, 3}])
    assert await ask(site, lambda client: client.kept_for_backups("vol")) > number + 2
    assert (await run_rehearsal(bucket, site)).unchecked_backups == 2
    for description in bucket.archive.describe(bucket.earlier()):
        assert not await deletable(peer)
        await ask(site, lambda client, description=description: client.delete_backup(description))  # type: ignore[misc]
    assert await until(lambda: deletable(peer)) == [number]


@pytest.mark.full
async def test_the_recovery_of_a_node_that_was_behind_breaks_no_listed_backup(bucket: Bucket, tmp_path: Path) -> None:
    node = {"name": "n1", "peer_listen": "127.0.0.1:0"}
    async with bucket.served(tmp_path / "single") as site:
        number = await bucket.write(await site.peer(), 1)
        await flush(site)
    await bucket.restore(tmp_path / "lost", node=complete(name="n1", listen="127.0.0.1:100"))
    clone_disk(tmp_path / "lost", tmp_path / "survivor")
    async with bucket.served(tmp_path / "lost", **node) as site:
        await until(lambda: site.server.leader_state)
        await make_later_changes(bucket, site)
    await asyncio.to_thread(node_directory.recover_alone, tmp_path / "survivor")
    async with bucket.served(tmp_path / "survivor", **node) as site:
        await until(lambda: site.server.leader_state)
        await assert_backup_data_is_kept(bucket, site, number)


@pytest.mark.full
async def test_a_scheduled_rehearsal_records_how_many_backups_it_could_not_check(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "source") as site:
        create_mirror_data(site, tmp_path / "mirror")
        await make_later_changes(bucket, site)
    command = (sys.executable, "-m", "keelfs", "backup", "verify", "--scheduled")
    async with bucket.served(tmp_path / "mirror", rehearsal_command=command) as site:
        await promote(site, force=True)
        await bucket.assert_restorable(site)
        assert await site.server.leader_state.rehearsals._rehearse() == ""
        assert (await status(site)).backup.unchecked_backups == 2


@pytest.mark.full
async def test_a_forced_promotion_keeps_all_backups_and_the_old_source_stops_uploading(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "source") as site:
        number = await bucket.write(peer := await site.peer(), 1)
        await peer.send(pb.ClientFrame(detach=True))
        await peer.ending()
        create_mirror_data(site, tmp_path / "mirror")
        await make_later_changes(bucket, site)
    async with bucket.served(tmp_path / "mirror") as site:
        assert len(bucket.timelines()) == 1
        await promote(site, force=True)
        await assert_backup_data_is_kept(bucket, site, number)
    before = bucket.keys()
    async with bucket.served(tmp_path / "source") as site:
        await until(lambda: "has taken over these backups" in site.server.leader_state.archiver.error)
        assert bucket.keys() == before


async def test_rehearsals_report_the_backups_of_a_diverged_state_until_they_are_deleted(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 1)
        good_backup = await back_up(site)
        site.server.store.put(b"\xfe rot", b"x")
        await bucket.write(peer, 2)
        bad_backup = await back_up(site)
        latest, earlier = (await run_rehearsal(bucket, site)).errors
        assert "gives another result than in the cluster" in latest
        assert bad_backup in earlier
        assert good_backup not in earlier
        site.server.store.delete(b"\xfe rot")
        await new_base(bucket, site)
        assert (await run_rehearsal(bucket, site)).errors == [earlier]
        await ask(site, lambda client: client.delete_backup(next(bucket.archive.describe(bucket.earlier()[1:]))))
        assert not (await run_rehearsal(bucket, site)).errors


@pytest.mark.full
async def test_a_rehearsal_finds_an_unusable_earlier_backup_behind_an_intact_latest_state(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: after a rehearsal had passed, the next ones only checked that the objects of older bases were listed."""
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 1)
        await back_up(site)
        site.server.store.put(b"\xfe rot", b"x")
        await bucket.write(peer, 2)
        bad_backup = await back_up(site)
        site.server.store.delete(b"\xfe rot")
        await new_base(bucket, site)
        await ask(site, lambda client: client.note_rehearsal(bucket.archive.id, "", ""))
        [error] = (await run_rehearsal(bucket, site, is_scheduled=True)).errors
        assert bad_backup in error

        monkeypatch.setattr("keelfs.admin.backup.rehearsal._EARLIER_S", 0.0)
        report = await run_rehearsal(bucket, site, is_scheduled=True)
        [warning] = report.warnings
        assert "no time for 2 of the earlier backups" in warning
        assert not report.unchecked_backups, "both have a snapshot"
        assert (await run_rehearsal(bucket, site)).errors == [error], "a manual rehearsal has no time limit"
        await ask(site, lambda client: client.note_rehearsal(bucket.archive.id, error, ""))
        assert (await run_rehearsal(bucket, site, is_scheduled=True)).errors == [error], "nor has one after a failure"


async def test_a_volume_that_is_created_during_a_rehearsal_was_not_rehearsed(tmp_path: Path, bucket: Bucket) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(await site.peer(), 1)
        newest_ns = (await run_rehearsal(bucket, site)).newest_volume_ns
        await site.make_volume("late")
        await ask(site, lambda client: client.note_rehearsal(bucket.archive.id, "", "", newest_volume_ns=newest_ns))
        group = protection.of_status(await ask(site, lambda client: client.status()))
    assert [volume.volume for volume in protection.of_volumes(group, ()) if volume.rehearsed_text == "never"] == ["late"]


async def corrupt_value(site: Harness, key: bytes) -> ops.Repair:
    """Corrupt a value as a failing disk would, without changing the chain digest. Return the operation that repairs it."""
    store = site.server.store
    original = store.get(key)
    store.put(key, b"rot")
    cast(list[bytes], store.writes).clear()
    await site.peer()  # logs an entry; otherwise the rollback of a failed one would undo the damage too
    return ops.Repair((KeyChange(key, digest(b"rot"), original),))


async def fail_on(peer: Peer, ino: int) -> None:
    assert (await peer.change(setattr=pb.SetAttr(ino=ino, valid=ops.SetAttrValid.MODE))).errno == errno.EIO


@pytest.mark.full
@pytest.mark.parametrize("met_by", ["an operation", "a repair"])
async def test_the_archive_stays_restorable_if_the_state_is_corrupted_after_the_last_base(
    bucket: Bucket, tmp_path: Path, met_by: str
) -> None:
    async with bucket.served(tmp_path / "data") as site:
        ino = ino_of(await (peer := await site.peer()).create(b"file"))
        await flush(site)
        repair = await corrupt_value(site, keys.inode(ino))
        if met_by == "a repair":
            assert not (await site.server.leader_state.writes.call(repair)).errno
        else:
            await fail_on(peer, ino)
        await bucket.assert_restorable(site)


@pytest.mark.full
@pytest.mark.parametrize("met_by", ["a lock", "the end of a session"])
async def test_a_quarantined_volume_starts_a_backup_timeline_only_for_new_damage(
    bucket: Bucket, tmp_path: Path, met_by: str
) -> None:
    async with bucket.served(tmp_path / "data") as site:
        ino = ino_of(await (peer := await site.peer()).create(b"file"))
        lock = pb.SetLock(ino=ino_of(await peer.create(b"locked")), kind=ops.LOCK_FLOCK, owner=1, type=1)
        assert not (await peer.change(set_lock=lock)).errno
        await corrupt_value(site, keys.inode(ino))
        await fail_on(peer, ino)
        assert (await peer.create(b"refused")).errno == errno.EROFS
        await flush(site)
        assert (await peer.create(b"refused")).errno == errno.EROFS
        await flush(site)
        assert len(bucket.archive.timelines(1)) == 2
        await corrupt_value(site, keys.locks(lock.ino, ops.LOCK_FLOCK))
        if met_by == "a lock":
            for _ in range(3):  # only the first failure is new
                assert (await peer.change(set_lock=lock)).errno == errno.EIO
                await flush(site)
        else:
            await peer.send(pb.ClientFrame(detach=True))
            await peer.ending()
        await bucket.assert_restorable(site)
        assert len(bucket.archive.timelines(1)) == 3


@pytest.mark.full
@pytest.mark.parametrize("met_by", ["an operation", "an offline repair"])
async def test_metadata_damage_begins_a_new_backup_timeline_even_after_a_restart(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, met_by: str
) -> None:
    def repair_offline() -> None:
        with closing(StoppedNode(tmp_path / "data")) as node:
            node.execute(repair)

    outage = Outage(monkeypatch)
    async with bucket.served(tmp_path / "data") as site:
        ino = ino_of(await (peer := await site.peer()).create(b"file"))
        await flush(site)
        repair = await corrupt_value(site, keys.inode(ino))
        if met_by == "an operation":
            outage.part = "/timelines/"
            await fail_on(peer, ino)
    if met_by == "an offline repair":
        await asyncio.to_thread(repair_offline)
    outage.part = None
    for _ in range(2):
        async with bucket.served(tmp_path / "data") as site:
            await bucket.assert_restorable(site)
    assert len(bucket.archive.timelines(1)) == 2


async def test_metadata_damage_begins_a_new_backup_timeline_even_after_a_failover(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outage = Outage(monkeypatch)
    async with cluster(tmp_path, ("n1", "n2"), volume=False) as nodes:
        await bucket.set_up(nodes["n1"])
        ino = ino_of(await (peer := await nodes["n1"].peer()).create(b"file"))
        await flush(nodes["n1"])
        outage.part = "/timelines/"
        stores = [nodes[name].server.store for name in ("n1", "n2")]
        await until(lambda: stores[0].index_applied == stores[1].index_applied)
        stores[1].put(keys.inode(ino), b"rot")
        cast(list[bytes], stores[1].writes).clear()
        await corrupt_value(nodes["n1"], keys.inode(ino))
        await fail_on(peer, ino)
        nodes.log.lead("n2")
        await until(lambda: nodes.leader_state("n2") and not nodes.leader_state("n1"))
        outage.part = None
        await until(lambda: nodes.leader_state("n2").archiver.timeline)
        await bucket.assert_restorable(nodes["n2"])


async def test_a_log_upload_in_progress_stops_before_the_entry_that_hit_damage(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If it went further, the next leader would find no damage after the end of the timeline, and would continue it."""
    outage, read, reading, failed = Outage(monkeypatch), Changelog.read, asyncio.Event(), asyncio.Event()

    async def slow(changelog: Changelog, *point: Any) -> Any:
        reading.set()
        await failed.wait()
        return await read(changelog, *point)

    async with bucket.served(tmp_path / "data") as site:
        ino = ino_of(await (peer := await site.peer()).create(b"file"))
        await flush(site)
        outage.part = "/timelines/"
        monkeypatch.setattr(Changelog, "read", slow)
        await corrupt_value(site, keys.inode(ino))
        await reading.wait()
        await fail_on(peer, ino)
        failed.set()
        await outage.wait_for_failures(1)
        await bucket.state()


async def test_an_interrupted_restore_from_a_moved_bucket_can_be_repeated(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path / "lost", volume=False) as site:
        await bucket.set_up(site)
        await bucket.write(await site.peer(), 1)
        await flush(site)
    moved, data = Bucket(bucket.path.rename(tmp_path / "moved")), tmp_path / "data"
    with monkeypatch.context() as patch:
        patch.setattr(node_directory, "finish_restore", lambda *_: 1 / 0)  # after the store has its new owner
        with pytest.raises(ZeroDivisionError):
            await moved.restore(data)
    assert (data / node_directory.UNFINISHED_NAME).exists()
    outcome = await moved.restore(data)
    assert (outcome.problems, outcome.remarks) == (
        [],
        [f"volume vol uses {moved.store.url} now, in place of {bucket.store.url}"],
    )
    async with moved.served(data) as site:
        await moved.write(await site.peer(), 2)
        rehearsal = await run_rehearsal(moved, site)
        assert (rehearsal.errors, rehearsal.warnings, rehearsal.objects, bucket.path.exists()) == ([], [], 2, False)
    with pytest.raises(ClientError, match="not empty"):
        await moved.restore(data)


@pytest.mark.full
async def test_a_restore_omits_a_raft_group_without_a_backup_only_if_forced(bucket: Bucket, tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as nodes:
        for group, name in enumerate(("kept", "lost"), 1):
            await nodes.create(name, group, store=bucket.store.url)
        await nodes.admin(lambda client: client.set_backups(bucket.store.url, KEY))
        await nodes.admin(lambda client: [group_client.flush_backups() for group_client in client.each_group().values()])
    shutil.rmtree(bucket.file("bases/2"))
    with pytest.raises(ClientError, match="Raft group 2 has no backup, so these volumes are lost: lost"):
        await bucket.restore(tmp_path / "data")
    outcome = await bucket.restore(tmp_path / "data", force=True)
    assert (outcome.volumes, list(outcome.wall_ns), "Raft group 2 has no backup" in outcome.problems[0]) == (1, [1], True)
