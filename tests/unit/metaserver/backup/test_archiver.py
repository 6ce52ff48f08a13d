"""What a leader writes to the archive, and what it keeps for it (invariants B1 to B3). The servers are in this process."""

from __future__ import annotations

import asyncio
import errno
import itertools
import json
import shutil
import threading
import time
from contextlib import ExitStack, closing
from datetime import datetime
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest

from keelfs.admin.backup.rehearsal import Rehearsed, rehearse
from keelfs.admin.backup.replay import ArchiveReplay, BaseReplaced
from keelfs.admin.fsck.source import StoppedNode
from keelfs.admin.node import node_directory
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
from keelfs.metaserver.backup.archiver import keep_end
from keelfs.metaserver.backup.inventory import read_listing
from keelfs.metaserver.backup.restore_plan import RecoveryTarget
from keelfs.metaserver.changelog.log import Changelog
from keelfs.metaserver.changelog.segments import Trimmed
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.object_store import ObjectStoreError
from keelfs.protos import changelog_pb2
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.mirrored import copied, promote
from tests.kit.servers.raft_groups import groups
from tests.kit.servers.stream_peer import Harness, Peer, ino_of, serving
from tests.kit.waiting import let_pass_async, until
from tests.unit.metaserver.archived import KEY, Bucket, ask, back_up, deletable, files_in, flush, remove
from tests.unit.metaserver.fake_cluster import cluster


class Outage:
    """The puts whose key has `part` fail. `refused`: their number."""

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

    async def lasts(self, attempts: int = 3) -> None:
        wanted = self.refused + attempts
        await until(lambda: self.refused >= wanted)


async def status(site: Harness) -> Any:
    return await ask(site, lambda client: client.status())


async def set_volume(site: Harness, **changes: int) -> None:
    await ask(site, lambda client: client.set_volume("vol", json.dumps(changes)))


async def rehearsed(bucket: Bucket, site: Harness) -> Rehearsed:
    return await ask(site, lambda client: rehearse(bucket.archive, 1, client, silent))


def snapshots_of(site: Harness, peer: Peer) -> int:
    return len(list(catalog.numbers(site.server.store, peer.attached.volume_id, peer.root, catalog.Scope.BACKUP)))


async def queued(site: Harness) -> None:
    await until(lambda: any(reads.pending_deletions(site.server.store, 0)), "a slice in the delete queue")


async def test_an_idle_cluster_writes_nothing_until_the_next_change(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await until(lambda: bucket.archive.volumes()[0], "the volume to be listed")
        await flush(site)
        before, writes = bucket.keys(), site.server.leader_state.writes
        for op in (ops.Reap((), 1), ops.NoteRehearsal(bucket.archive.id, "", ""), ops.NoteMirror("m", "h:1", 1, 1)):
            assert not (await writes.call(op)).errno
        await ask(site, lambda client: client.flush_backups())
        await let_pass_async(0.1, "several intervals")
        assert (bucket.keys(), (await status(site)).backup.lag_ms) == (before, 0)
        await bucket.write(await site.peer(), 1)
        await until(lambda: len(bucket.keys()) > len(before), "an upload that nobody has asked for")
        await bucket.has_all(site)


@pytest.mark.full
async def test_the_delete_queue_waits_for_the_archive(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    outage = Outage(monkeypatch)
    async with bucket.served(tmp_path / "data") as site:
        number = await bucket.write(peer := await site.peer(), 1)
        await flush(site)
        outage.part = "/log/"
        await remove(peer, 1)
        await queued(site)
        await outage.lasts()
        assert (await deletable(peer), files_in(await bucket.state())) == ([], {1})
        assert "the store is away" in (await status(site)).backup.error
        with pytest.raises(ClientError, match="not current: the store is away"):
            await back_up(site)
        assert not snapshots_of(site, peer), "it would push out a listed backup"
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
        assert ([one.name for one in bucket.earlier()], snapshots_of(site, peer)) == (names, 2)
        assert await until(lambda: deletable(peer)) == [number]
        await set_volume(site, backup_count=1)
        await until(lambda: snapshots_of(site, peer) == 1, "a lower count to take effect")
        assert [one.name for one in bucket.earlier()] == names[1:]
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


async def test_a_store_that_hangs_stops_neither_requests_nor_the_server(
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
        await bucket.has_all(site)
        assert len(bucket.archive.bases()) == 1
        outage.part = "_backups"
        await bucket.write(await site.peer(), 2)
        first = site.server.store.index_applied

        async def trimmed(log: Changelog, after: int, *more: Any) -> Any:
            if after < first:
                raise Trimmed(after, first)
            return await read(log, after, *more)

        monkeypatch.setattr(Changelog, "read", trimmed)
        await outage.lasts()
        outage.part = None
        await until(lambda: not site.server.leader_state.archiver.error)
        await bucket.has_all(site)
        assert (len(bucket.timelines()), await bucket.files_of_backups()) == (2, [{1}])
        assert await ask(site, lambda client: client.kept_for_backups("vol")) == 0


async def new_base(bucket: Bucket, site: Harness) -> None:
    """As after a rehearsal that has failed."""
    archiver = site.server.leader_state.archiver
    before = archiver.timeline.base
    await ask(site, lambda client: client.note_rehearsal(bucket.archive.id, "damage", "", needs_base=True))
    await until(lambda: archiver.timeline.base != before, "a new base")


@pytest.mark.full
async def test_new_bases_replace_the_old_ones_and_every_listed_backup_stays_restorable(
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
        await bucket.has_all(site)


@pytest.mark.full
@pytest.mark.parametrize("step", ["install", "advance", "_apply"])
async def test_a_rehearsal_starts_over_when_the_cluster_prunes_its_base(bucket: Bucket, tmp_path: Path, step: str) -> None:
    """It reported intact backups as damaged, and advised restoring an older state."""
    async with bucket.served(tmp_path / "data") as site:
        peer, loop, numbers = await site.peer(), asyncio.get_running_loop(), itertools.count()
        await bucket.write(peer, next(numbers))
        await flush(site)
        [first] = bucket.archive.bases()

        async def is_pruned() -> bool:
            await bucket.write(peer, next(numbers))
            await flush(site)
            return all(one.after > first.at for one in bucket.archive.segments(1))

        def delayed(replay: ArchiveReplay, *arguments: Any) -> Any:
            with patch:  # only the first call is delayed
                patch.enter_context(mock.patch.object(retention, "LOG_BYTES_MIN", 2 * retention.SEGMENT_BYTES_MIN))
                asyncio.run_coroutine_threadsafe(until(is_pruned), loop).result()
            return getattr(replay, step)(*arguments)

        with ExitStack() as patch:
            patch.enter_context(mock.patch.object(ArchiveReplay, step, delayed))
            found = await rehearsed(bucket, site)
        assert first not in bucket.archive.bases()
        assert (found.errors, found.is_compared) == ([], True)


async def test_a_rehearsal_starts_over_when_the_cluster_begins_a_timeline(bucket: Bucket, tmp_path: Path) -> None:
    """The new timeline has its log before its first base, which looked like damage."""
    async with bucket.served(tmp_path / "data") as site:
        await flush(site)
    advance = ArchiveReplay.advance

    def overtaken(replay: ArchiveReplay, *arguments: Any) -> None:
        add_log_without_a_base(bucket, time.time_ns())
        advance(replay, *arguments)

    with mock.patch.object(ArchiveReplay, "advance", overtaken), pytest.raises(BaseReplaced):  # each attempt is overtaken
        await asyncio.to_thread(rehearse, bucket.archive, 1, None, silent)


def add_log_without_a_base(bucket: Bucket, created_ns: int) -> None:
    timeline = bucket.archive.add_timeline(1, "other", changelog_pb2.ArchivedTimeline(created_ns=created_ns))
    (segment := changelog_pb2.ArchivedSegment()).batches.add(last=105)
    bucket.archive.add_segment(Base(1, timeline, 100, ""), 100, segment)


def advised_ns(error: Exception) -> int:
    """The time after `--until` in a message."""
    text = str(error).rpartition("--until ")[2].strip("'")
    return round(datetime.fromisoformat(f"{text}Z").timestamp() * 1000) * 10**6


async def test_a_restore_to_a_time_does_not_end_in_a_timeline_that_was_replaced_by_then(bucket: Bucket, tmp_path: Path) -> None:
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
    """That left no gap, so the restore gave a state older than a damaged base, or than a listed backup."""
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 1)
        await back_up(site)  # it keeps the first base
        kept = len(bucket.archive.segments(1))
        await bucket.write(peer, 2)
        await (new_base(bucket, site) if later == "base" else back_up(site))
    bucket.store.delete([one.stored.key for one in bucket.archive.segments(1)[kept:]])
    if later == "base":
        bucket.file(f"bases/{bucket.archive.bases()[-1].path}.*").write_bytes(b"rot")
    with pytest.raises(ArchiveDamaged, match="has a gap") as refused:
        await bucket.state(until_ns=until_ns)
    assert files_in(await bucket.state(until_ns=advised_ns(refused.value))) == {1}


async def test_the_log_of_an_idle_cluster_reaches_a_new_base(bucket: Bucket, tmp_path: Path) -> None:
    """Otherwise a restore to a time could not tell an idle cluster from a lost log."""
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(await site.peer(), 1)
        await back_up(site)
        await flush(site)
        await let_pass_async(0.003, "the time of a restore counts milliseconds")
        until_ns = time.time_ns()
        await new_base(bucket, site)  # its only entry causes no upload
        assert bucket.archive.segments(1)[-1].last >= bucket.archive.bases()[-1].at
    assert files_in(await bucket.state(until_ns=until_ns)) == {1}


async def test_no_base_is_written_ahead_of_a_failing_log(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outage = Outage(monkeypatch)
    async with bucket.served(tmp_path / "data") as site:
        outage.part = "/log/"
        await site.peer()
        site.server.leader_state.archiver.want_base()
        await outage.lasts(5)
        assert len(bucket.archive.bases()) == 1
        outage.part = None
        await until(lambda: len(bucket.archive.bases()) == 2, "the base")


async def test_the_restore_of_an_earlier_backup_lists_no_other_backups(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await back_up(site)
    [backup] = bucket.earlier()
    with mock.patch.object(type(bucket.archive), "volumes", side_effect=AssertionError):
        await bucket.state(backup)


async def test_the_end_of_a_timeline_is_kept_for_a_volume_with_a_damaged_description(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await back_up(site)
        await bucket.write(await site.peer(), 1)
        await flush(site)
    bucket.file("volumes/*/latest_*").write_bytes(b"rot")
    keep_end(bucket.archive, 1)
    assert await bucket.files_of_backups() == [set(), {1}]
    assert [one.volume for one in bucket.archive.describe(bucket.earlier())] == ["vol", "vol"]


@pytest.mark.full
@pytest.mark.parametrize("until_ns", [0, 1 << 62])
@pytest.mark.parametrize("is_pruned", [True, False])
async def test_a_replay_notices_a_new_timeline(bucket: Bucket, tmp_path: Path, is_pruned: bool, until_ns: int) -> None:
    """The log of the old timeline was pruned as a whole. That left no gap, so the restore ended at the base without a word."""
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(await site.peer(), 1)
        await flush(site)
    archive, target = bucket.archive, RecoveryTarget(1, until_ns=until_ns)

    def overtaken() -> None:
        with ArchiveReplay(archive, target, tmp_path, silent) as replay:
            old = replay.install(read_listing(archive, target))
            new = archive.add_base(1, "000009-99999999", 100, changelog_pb2.ArchivedBase(), [b"state"])
            archive.remove_bases(1, [new] if is_pruned else [old, new])
            replay.advance()

    with pytest.raises(BaseReplaced):
        await asyncio.to_thread(overtaken)


@pytest.mark.full
@pytest.mark.parametrize("damaged", ["bases/{}.*", "parts/{}/0"])
async def test_a_restore_falls_back_from_a_damaged_base_and_a_rehearsal_reports_it(
    bucket: Bucket, tmp_path: Path, capsys: pytest.CaptureFixture[str], damaged: str
) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 1)
        await new_base(bucket, site)
        await bucket.write(peer, 2)
        found = await rehearsed(bucket, site)
        assert (found.errors, found.warnings, found.is_compared, found.objects) == ([], [], True, 2)
        bucket.file(damaged.format(bucket.archive.bases()[-1].path)).write_bytes(b"rot")
        await bucket.has_all(site)
        assert "using an older base" in capsys.readouterr().err
        assert "is damaged" in (await rehearsed(bucket, site)).errors[0]


@pytest.mark.full
async def test_each_new_leader_continues_the_timeline(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    outage = Outage(monkeypatch)
    async with cluster(tmp_path, ("n1", "n2", "n3"), volume=False) as nodes:
        await bucket.set_up(nodes["n1"])
        for number, (old, new) in enumerate([("n1", "n2"), ("n2", "n3"), ("n3", "n1")]):
            await back_up(nodes[old])
            outage.part = "/log/"
            await bucket.write(peer := await nodes[old].peer(), number)  # which only the next leader uploads
            await peer.send(pb.ClientFrame(detach=True))
            await peer.ending()
            nodes.log.lead(new)
            outage.part = None
            await until(lambda new=new: nodes.leader_state(new) and nodes.leader_state(new).archiver.timeline)
            await bucket.has_all(nodes[new])
        assert len(bucket.archive.bases()) == 1
        assert await bucket.files_of_backups() == [set(), {0}, {0, 1}]


@pytest.mark.full
@pytest.mark.parametrize("behind", [1, 2], ids=["source", "target"])
async def test_a_move_waits_for_the_archives_of_both_groups(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, behind: int
) -> None:
    outage, said = Outage(monkeypatch), list[str]()
    monkeypatch.setattr(relocation, "_REPORT_S", 0)
    async with groups(tmp_path, 2) as nodes:
        await nodes.create("vol", 1, store=bucket.store.url)
        await nodes.admin(lambda client: client.set_backups(bucket.store.url, KEY))
        await nodes.admin(lambda client: [client.run_backup("vol"), client.of_group(2).flush_backups()])
        outage.part = f"/log/{behind}/"
        moving = asyncio.create_task(nodes.admin(lambda client: relocation.move(client, "vol", 2, said.append)))
        try:
            await until(lambda: moving.done() or "waiting" in "".join(said))
            await outage.lasts(25)
            assert not moving.done()
        finally:
            outage.part = None
            await moving
        await nodes.admin(lambda client: client.run_backup("vol"))
        latest, earlier = bucket.archive.volumes()
        assert ([one.group for one in latest], [one.group for one in earlier]) == ([2], [1, 2])


async def go_on(bucket: Bucket, site: Harness) -> None:
    """What the old state will lack."""
    await bucket.write(peer := await site.peer(), 2)
    await back_up(site)
    await bucket.write(peer, 3)
    await flush(site)


async def require_kept(bucket: Bucket, site: Harness, number: int) -> None:
    """The site has gone back to before `go_on`. It frees the slice of the first file only when no backup has it any more."""
    await bucket.has_all(site)
    await remove(peer := await site.peer(), 1)
    await queued(site)
    await flush(site)
    assert (await deletable(peer), await bucket.files_of_backups()) == ([], [{1, 2}, {1, 2, 3}])
    assert await ask(site, lambda client: client.kept_for_backups("vol")) > number + 2
    for about in bucket.archive.describe(bucket.earlier()):
        assert not await deletable(peer)
        await ask(site, lambda client, about=about: client.delete_backup(about))  # type: ignore[misc]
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
        await go_on(bucket, site)
    await asyncio.to_thread(node_directory.go_alone, tmp_path / "survivor")
    async with bucket.served(tmp_path / "survivor", **node) as site:
        await until(lambda: site.server.leader_state)
        await require_kept(bucket, site, number)


@pytest.mark.full
async def test_a_forced_promotion_breaks_no_listed_backup_and_the_source_stops_writing(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "source") as site:
        number = await bucket.write(peer := await site.peer(), 1)
        await peer.send(pb.ClientFrame(detach=True))
        await peer.ending()
        copied(site, tmp_path / "mirror")
        await go_on(bucket, site)
    async with bucket.served(tmp_path / "mirror") as site:
        assert len(bucket.timelines()) == 1
        await promote(site, force=True)
        await require_kept(bucket, site, number)
    before = bucket.keys()
    async with bucket.served(tmp_path / "source") as site:
        await until(lambda: "has taken over these backups" in site.server.leader_state.archiver.error)
        assert bucket.keys() == before


async def test_rehearsals_name_the_backups_of_a_state_that_differs_from_the_log_until_they_are_deleted(
    bucket: Bucket, tmp_path: Path
) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 1)
        sound = await back_up(site)
        site.server.store.put(b"\xfe rot", b"x")
        await bucket.write(peer, 2)
        lost = await back_up(site)
        latest, earlier = (await rehearsed(bucket, site)).errors
        assert "gives another result than in the cluster" in latest
        assert lost in earlier
        assert sound not in earlier
        site.server.store.delete(b"\xfe rot")
        await new_base(bucket, site)
        assert (await rehearsed(bucket, site)).errors == [earlier]
        await ask(site, lambda client: client.delete_backup(next(bucket.archive.describe(bucket.earlier()[1:]))))
        assert not (await rehearsed(bucket, site)).errors


async def rot(site: Harness, key: bytes) -> ops.Repair:
    """Damage a value as a disk does, without a trace in the chain digest. Returns the repair."""
    store = site.server.store
    sound = store.get(key)
    store.put(key, b"rot")
    cast(list[bytes], store.writes).clear()
    await site.peer()  # logs an entry; otherwise the rollback of a failed one would undo the damage too
    return ops.Repair((KeyChange(key, digest(b"rot"), sound),))


async def fail_on(peer: Peer, ino: int) -> None:
    assert (await peer.change(setattr=pb.SetAttr(ino=ino, valid=ops.SetAttrValid.MODE))).errno == errno.EIO


@pytest.mark.full
@pytest.mark.parametrize("met_by", ["an operation", "a repair"])
async def test_damage_that_the_base_lacks_does_not_end_the_restorable_changes(
    bucket: Bucket, tmp_path: Path, met_by: str
) -> None:
    async with bucket.served(tmp_path / "data") as site:
        ino = ino_of(await (peer := await site.peer()).create(b"file"))
        await flush(site)
        repair = await rot(site, keys.inode(ino))
        if met_by == "a repair":
            assert not (await site.server.leader_state.writes.call(repair)).errno
        else:
            await fail_on(peer, ino)
        await bucket.has_all(site)


@pytest.mark.full
@pytest.mark.parametrize("met_by", ["a lock", "the end of a session"])
async def test_only_further_damage_in_quarantine_begins_another_timeline(bucket: Bucket, tmp_path: Path, met_by: str) -> None:
    async with bucket.served(tmp_path / "data") as site:
        ino = ino_of(await (peer := await site.peer()).create(b"file"))
        lock = pb.SetLock(ino=ino_of(await peer.create(b"locked")), kind=ops.LOCK_FLOCK, owner=1, type=1)
        assert not (await peer.change(set_lock=lock)).errno
        await rot(site, keys.inode(ino))
        await fail_on(peer, ino)
        assert (await peer.create(b"refused")).errno == errno.EROFS
        await flush(site)
        assert (await peer.create(b"refused")).errno == errno.EROFS
        await flush(site)
        assert len(bucket.archive.timelines(1)) == 2
        await rot(site, keys.locks(lock.ino, ops.LOCK_FLOCK))
        if met_by == "a lock":
            for _ in range(3):  # only the first failure is new
                assert (await peer.change(set_lock=lock)).errno == errno.EIO
                await flush(site)
        else:
            await peer.send(pb.ClientFrame(detach=True))
            await peer.ending()
        await bucket.has_all(site)
        assert len(bucket.archive.timelines(1)) == 3


@pytest.mark.full
@pytest.mark.parametrize("met_by", ["an operation", "an offline repair"])
async def test_damage_ends_the_timeline_also_after_a_restart(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, met_by: str
) -> None:
    def repair_offline() -> None:
        with closing(StoppedNode(tmp_path / "data")) as node:
            node.execute(repair)

    outage = Outage(monkeypatch)
    async with bucket.served(tmp_path / "data") as site:
        ino = ino_of(await (peer := await site.peer()).create(b"file"))
        await flush(site)
        repair = await rot(site, keys.inode(ino))
        if met_by == "an operation":
            outage.part = "/timelines/"
            await fail_on(peer, ino)
    if met_by == "an offline repair":
        await asyncio.to_thread(repair_offline)
    outage.part = None
    for _ in range(2):
        async with bucket.served(tmp_path / "data") as site:
            await bucket.has_all(site)
    assert len(bucket.archive.timelines(1)) == 2


async def test_damage_ends_the_timeline_also_after_a_failover(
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
        await rot(nodes["n1"], keys.inode(ino))
        await fail_on(peer, ino)
        nodes.log.lead("n2")
        await until(lambda: nodes.leader_state("n2") and not nodes.leader_state("n1"))
        outage.part = None
        await until(lambda: nodes.leader_state("n2").archiver.timeline)
        await bucket.has_all(nodes["n2"])


async def test_an_upload_in_progress_stops_before_the_damage(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the next leader would find nothing wrong behind the end of the timeline, and continue it."""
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
        await rot(site, keys.inode(ino))
        await reading.wait()
        await fail_on(peer, ino)
        failed.set()
        await outage.lasts(1)
        await bucket.state()


async def test_a_single_server_is_restored_from_a_moved_bucket_after_an_interruption(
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
    done = await moved.restore(data)
    assert (done.problems, done.remarks) == ([], [f"volume vol uses {moved.store.url} now, in place of {bucket.store.url}"])
    async with moved.served(data) as site:
        await moved.write(await site.peer(), 2)
        found = await rehearsed(moved, site)
        assert (found.errors, found.warnings, found.objects, bucket.path.exists()) == ([], [], 2, False)
    with pytest.raises(ClientError, match="not empty"):
        await moved.restore(data)


@pytest.mark.full
async def test_a_group_without_a_backup_is_left_out_only_if_forced(bucket: Bucket, tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as nodes:
        for group, name in enumerate(("kept", "lost"), 1):
            await nodes.create(name, group, store=bucket.store.url)
        await nodes.admin(lambda client: client.set_backups(bucket.store.url, KEY))
        await nodes.admin(lambda client: [one.flush_backups() for one in client.each_group().values()])
    shutil.rmtree(bucket.file("bases/2"))
    with pytest.raises(ClientError, match="Raft group 2 has no backup, so these volumes are lost: lost"):
        await bucket.restore(tmp_path / "data")
    done = await bucket.restore(tmp_path / "data", force=True)
    assert (done.volumes, list(done.wall_ns), "Raft group 2 has no backup" in done.problems[0]) == (1, [1], True)
