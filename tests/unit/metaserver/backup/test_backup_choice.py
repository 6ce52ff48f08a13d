"""How an archive, a base and the slices to keep are selected, even if names in the store are forged, lost or pruned."""

from __future__ import annotations

import asyncio
import re
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.backup import source
from keelfs.admin.backup.replay import ArchiveReplay
from keelfs.admin.stores.backup_setup import save_key
from keelfs.base.errors import ClientError
from keelfs.base.forked import silent
from keelfs.base.moments import parse_past_time
from keelfs.metaserver.backup.archive import Archive, ArchiveDamaged, Base, Earlier, Latest, archives_in
from keelfs.metaserver.backup.inventory import read_listing
from keelfs.metaserver.backup.restore_plan import RecoveryTarget, choose_base
from keelfs.objects.garbage import NeededSlices, ObjectKind, SliceSet, is_kept
from keelfs.objects.key_source import KeyUnusable, key_id
from keelfs.objects.layout import ORIGIN_SHIFT
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.object_store import ObjectStoreError
from keelfs.protos import admin_pb2, changelog_pb2
from tests.kit.waiting import let_pass_async
from tests.unit.metaserver.archived import KEY, Bucket, files_in, flush

ONE, OTHER = "a" * 16, "b" * 16


@pytest.fixture
def archive(tmp_path: Path) -> Archive:
    new_archive = Archive(LocalDir(tmp_path / "store"), ONE, KEY)
    new_archive.create()
    return new_archive


def at(second: int) -> int:
    return second * 10**9


def begin_timeline(archive: Archive, cluster: str, second: int) -> str:
    return archive.add_timeline(1, cluster, changelog_pb2.ArchivedTimeline(created_ns=at(second)))


def add_base(archive: Archive, timeline: str, second: int) -> Base:
    return archive.add_base(1, timeline, second, changelog_pb2.ArchivedBase(created_ns=at(second) + 1), [b"state"])


def base_at(archive: Archive, until_ns: int) -> Base:
    target = RecoveryTarget(1, until_ns=until_ns)
    return choose_base(read_listing(archive, target), target)


def fill(archive: Archive, cluster: str = "cluster") -> None:
    """Add one object of each kind to the archive."""
    base = add_base(archive, begin_timeline(archive, cluster, 1), 1)
    archive.add_segment(base, 1, changelog_pb2.ArchivedSegment(batches=[{"last": 5}]))
    for entry in (Latest("ab", 1, "0" * 8), Earlier("ab", "20260101T000000Z", 1, 1, base.timeline, 3, 1)):
        archive.add(entry, admin_pb2.Backup())


def listing_of(archive: Archive) -> list[object]:
    return [archive.timelines(1), archive.bases(), [segment[:3] for segment in archive.segments(1)], archive.volumes()]


def copy(archive: Archive, key: str, to: str) -> None:
    archive.store.put(to, [bytes(archive.store.get(key))])


def test_forged_renamed_and_foreign_archive_objects_are_not_listed(archive: Archive) -> None:
    fill(archive)
    before, store = listing_of(archive), archive.store
    for key in [info.key for info in store.list(f"_backups/{ONE}/")]:
        changed = key.replace("/000001-", "/000002-").replace("Z_1_", "Z_2_").replace("latest_1", "latest_2")
        for name in (changed, changed.partition(".")[0]):
            copy(archive, key, name)
    fill(Archive(store, ONE, bytes(32)), "forger")
    fill(Archive(store, OTHER, KEY), "sibling")
    for key in [info.key for info in store.list(f"_backups/{OTHER}/")]:
        copy(archive, key, key.replace(OTHER, ONE))
    assert listing_of(archive) == before


def test_an_end_marker_applies_only_to_its_timeline_and_cannot_be_forged(archive: Archive) -> None:
    first = begin_timeline(archive, "old", 1)
    assert (archive.end("old", "turned off"), archive.ending()) == (True, "turned off")
    second = begin_timeline(archive, "new", 2)
    assert (archive.end("old", "turned off again"), archive.ending()) == (False, "")
    copy(archive, f"_backups/{ONE}/ended/{first}", f"_backups/{ONE}/ended/{second}")
    assert archive.ending() == ""
    forger = Archive(archive.store, ONE, bytes(32))
    assert [begin_timeline(forger, cluster, 1) for cluster in ("old", "new")] == [first, second]
    assert (forger.end("new", "forged"), archive.ending()) == (True, "")


def test_a_base_upload_retries_a_part_after_a_transient_failure(archive: Archive, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.metaserver.backup.archive._PART_RETRIES_S", (0, 0))
    put, failures = LocalDir.put, [True, True]

    def flaky(store: LocalDir, key: str, parts: Any) -> None:
        if "/parts/" in key and failures:
            raise ObjectStoreError("slow down", transient=failures.pop())
        put(store, key, parts)

    monkeypatch.setattr(LocalDir, "put", flaky)
    base = add_base(archive, begin_timeline(archive, "cluster", 1), 1)
    assert list(archive.chunks(base, archive.describe_base(base))) == [b"state"]
    failures.append(False)
    with pytest.raises(ObjectStoreError, match="slow down"):
        add_base(archive, base.timeline, 2)


def test_an_archive_is_found_even_if_its_cluster_record_is_missing(archive: Archive, tmp_path: Path) -> None:
    fill(archive)
    shutil.rmtree(tmp_path / "store" / "_backups" / "clusters")
    assert archives_in(archive.store) == {ONE: key_id(KEY)}
    Archive(archive.store, OTHER, KEY).create()
    assert list(archives_in(archive.store)) == [ONE, OTHER], "a restore would choose the other one without asking"
    with pytest.raises(ClientError, match=f"(?s)choose one with --cluster.*{ONE}.*{OTHER}"):
        source.require_choice(archive.store.url, None)
    with source.open_store_archive(archive.store.url, ONE, save_key(KEY, tmp_path / "key")) as opened_archive:
        assert listing_of(opened_archive.archive) == listing_of(archive)


def test_a_wrong_recovery_key_is_reported_and_not_mistaken_for_an_empty_archive(archive: Archive, tmp_path: Path) -> None:
    fill(archive)
    wrong_key_file, message = save_key(bytes(32), tmp_path / "key"), f"not have the recovery key {key_id(KEY)}"
    with (
        pytest.raises(KeyUnusable, match=message),
        source.open_store_archive(archive.store.url, "", wrong_key_file),
    ):
        pass


def test_a_point_in_time_restore_fails_if_its_base_was_pruned(archive: Archive) -> None:
    first = add_base(archive, begin_timeline(archive, "old", 10), 10)
    later_base = add_base(archive, begin_timeline(archive, "new", 20), 30)
    begin_timeline(archive, "never started", 40)
    assert [base_at(archive, at(second)) for second in (15, 35, 45)] == [first, later_base, later_base]
    for second in (5, 25):
        with pytest.raises(ArchiveDamaged, match="has no state of Raft group 1"):
            base_at(archive, at(second))


def test_a_point_in_time_restore_fails_if_its_whole_timeline_was_pruned(archive: Archive) -> None:
    first, _, third = (
        add_base(archive, begin_timeline(archive, f"cluster {second}", second), second) for second in (10, 20, 30)
    )
    archive.remove_bases(1, [first, third])
    with pytest.raises(ArchiveDamaged, match="has no state of Raft group 1"):
        base_at(archive, at(25))


@pytest.mark.parametrize(("second", "expected"), [(5, [10]), (25, [10, 30])], ids=["before all", "pruned"])
def test_a_restore_to_a_time_without_a_state_suggests_the_nearest_valid_times(
    archive: Archive, second: int, expected: list[int]
) -> None:
    add_base(archive, begin_timeline(archive, "old", 10), 10)
    add_base(archive, add_base(archive, begin_timeline(archive, "new", 20), 30).timeline, 40)
    with pytest.raises(ArchiveDamaged) as refusal:
        base_at(archive, at(second))
    advised = re.findall("--until '(.+?)'", str(refusal.value))
    assert [base_at(archive, parse_past_time(time_text, 0)).at for time_text in advised] == expected


@pytest.mark.full
@pytest.mark.parametrize("is_missing", [True, False], ids=["gap", "damage"])
async def test_the_time_suggested_by_a_failed_restore_recovers_all_intact_changes(
    bucket: Bucket, tmp_path: Path, is_missing: bool
) -> None:
    def replayed(until_ns: int) -> set[int]:
        with ArchiveReplay(bucket.archive, RecoveryTarget(1, until_ns=until_ns), tmp_path, silent) as replay:
            replay.run()
            return files_in(dict(replay.store.full_scan()))

    async with bucket.served(tmp_path / "data") as site:
        peer, ends = await site.peer(), []
        for number in (1, 2, 3):
            await peer.create(b"file-%d" % number)
            await flush(site)
            ends.append(site.server.store.index_applied)
            await let_pass_async(0.003, "an advised time counts milliseconds")
    broken = next(segment.stored.key for segment in bucket.archive.segments(1) if segment.last > ends[0])
    bucket.store.put(broken, [b"rot"])
    bucket.store.delete([broken] * is_missing)
    with pytest.raises(ArchiveDamaged, match="has a gap" if is_missing else "is damaged") as refusal:
        await asyncio.to_thread(replayed, 0)
    [advised] = re.findall("--until '(.+?)'", str(refusal.value))
    assert await asyncio.to_thread(replayed, parse_past_time(advised, 0)) == {1}
    with pytest.raises(ArchiveDamaged, match="intact up to"):
        await asyncio.to_thread(replayed, time.time_ns())


def test_slices_from_a_dump_are_kept_while_another_timelines_backup_is_listed() -> None:
    adopted = 1 << ORIGIN_SHIFT | 500
    assert [is_kept(number, 10) for number in (9, 10, adopted)] == [True, False, True]
    assert [is_kept(number, 0) for number in (9, adopted)] == [False, False]
    needed = NeededSlices(SliceSet(), SliceSet([adopted]), [], 100, origin=1)
    assert [needed._replace(kept_below=below).kind(500) for below in (0, 10)] == [ObjectKind.QUEUED, ObjectKind.LIVE]


def test_a_slice_is_kept_if_the_backups_of_either_raft_group_need_it() -> None:
    first, second = (NeededSlices(SliceSet(), SliceSet(), [], 100, kept_below=below) for below in (0, 10))
    for combined in (first.joined(second), second.joined(first)):
        assert [combined.kind(9), combined.kind(10)] == [ObjectKind.LIVE, ObjectKind.LEAKED]
