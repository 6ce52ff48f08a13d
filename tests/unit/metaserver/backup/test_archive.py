"""The objects of an archive cannot be read, forged or swapped without the recovery key (invariant B4)."""

from __future__ import annotations

import itertools
import os
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.admin.backup import source
from keelfs.base.errors import ClientError
from keelfs.metaserver.backup import archive as module
from keelfs.metaserver.backup.archive import Archive, ArchiveDamaged, ArchiveSegment, Base, Earlier, Latest, archives_in, chain
from keelfs.objects.key_source import key_id
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.object_store import ObjectInfo
from keelfs.protos import admin_pb2, changelog_pb2

ID, KEY = "0123456789abcdef", bytes(range(32))
FIRST, SECOND = "000001-aaaaaaaa", "000002-bbbbbbbb"
#: Random bytes do not compress, so this marker would be visible in an unencrypted object.
MARKER = os.urandom(24).hex().encode()[:16] + os.urandom(16)


@pytest.fixture
def archive(tmp_path: Path) -> Archive:
    new_archive = Archive(LocalDir(tmp_path), ID, KEY)
    new_archive.create()
    return new_archive


def add_base(archive: Archive, index: int, timeline: str = FIRST, group: int = 1) -> Base:
    return archive.add_base(group, timeline, index, changelog_pb2.ArchivedBase(digest=MARKER), [MARKER, b"chunk"])


def add_segment(archive: Archive, base: Base, after: int, last: int) -> ArchiveSegment:
    segment = changelog_pb2.ArchivedSegment()
    segment.batches.add(records=MARKER, last=last)
    archive.add_segment(base, after, segment)
    return next(candidate for candidate in archive.segments(base.group) if candidate[:3] == (base.timeline, after, last))


def add_backup(archive: Archive, number: int) -> Earlier:
    entry = Earlier("ab", "20260101T000000Z", number, 1, FIRST, 5, 7)
    archive.add(entry, admin_pb2.Backup(volume="private-volume", uuid="ab", name=entry.name))
    return entry


def test_archive_objects_round_trip_and_are_encrypted_in_the_store(archive: Archive, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "OBJECT_BYTES", len(MARKER))
    base = add_base(archive, 3)
    segment, entry, description = add_segment(archive, base, 3, 5), add_backup(archive, 1), archive.describe_base(base)
    archive.add_timeline(1, "cluster", changelog_pb2.ArchivedTimeline())
    assert archive.end("cluster", "private reason")
    assert (archive.bases(), description.parts, list(archive.chunks(base, description))) == ([base], 2, [MARKER, b"chunk"])
    assert [read_segment.batches[0].records for read_segment in archive.read_segments([segment])] == [MARKER]
    assert (archive.volumes(), archive.ending()) == (([], [entry]), "private reason")
    assert archives_in(archive.store) == {ID: key_id(KEY)}
    stored_bytes = b"".join(info.key.encode() + bytes(archive.store.get(info.key)) for info in archive.store.list(""))
    assert [secret for secret in (MARKER, b"private", KEY, KEY.hex().encode()) if secret in stored_bytes] == []


def test_a_wrong_key_can_neither_read_nor_forge_archive_objects(archive: Archive) -> None:
    base, stranger = add_base(archive, 3), Archive(archive.store, ID, bytes(32))
    assert (archive.exists(), stranger.exists()) == (True, False)
    with pytest.raises(ArchiveDamaged):
        list(stranger.chunks(base, archive.describe_base(base)))
    forged = add_base(stranger, 4)
    with pytest.raises(ArchiveDamaged):
        archive.describe_base(forged)
    add_segment(stranger, base, 3, 9)
    timelines = [writer.add_timeline(1, "cluster", changelog_pb2.ArchivedTimeline()) for writer in (archive, stranger)]
    assert stranger.end("cluster", "restore mine")
    assert (archive.ending(), archive.bases(), archive.segments(1), archive.timelines(1)) == (
        "",
        [base],
        [],
        [FIRST, timelines[0]],
    )
    entry = add_backup(archive, 1)
    add_backup(stranger, 2)
    assert [backup.entry for backup in source.backups(archive)] == [entry]


def test_an_archive_object_is_valid_only_under_its_own_name(archive: Archive) -> None:
    base, other = add_base(archive, 3), Archive(archive.store, "f" * 16, KEY)
    segment = add_segment(archive, base, 3, 5)
    for foreign in (add_segment(archive, base, 5, 7), add_segment(other, base, 3, 5)):
        archive.store.put(segment.stored.key, [archive.store.get(foreign.stored.key)])
        with pytest.raises(ArchiveDamaged, match="is damaged"):
            list(archive.read_segments([segment]))


def test_every_truncation_and_bit_flip_of_an_archive_object_is_detected(archive: Archive, tmp_path: Path) -> None:
    base = add_base(archive, 3)
    [file] = tmp_path.glob("_backups/*/bases/1/*/*")
    intact = file.read_bytes()
    key_name = range(8, 16)  # these bytes only identify the key
    flipped = [
        intact[:offset] + bytes([intact[offset] ^ 1 << offset % 8]) + intact[offset + 1 :]
        for offset in range(len(intact))
        if offset not in key_name
    ]
    for damaged in (*[intact[:offset] for offset in range(len(intact))], *flipped, intact + b"x"):
        file.write_bytes(damaged)
        with pytest.raises(ArchiveDamaged):
            archive.describe_base(base)
    file.unlink()
    with pytest.raises(ArchiveDamaged, match="is missing"):
        archive.describe_base(base)


def test_a_huge_object_is_not_read_into_memory(archive: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    huge_base = archive.add_base(1, FIRST, 3, description := changelog_pb2.ArchivedBase(), [bytes(4 << 20)])
    os.truncate(next(tmp_path.glob("_backups/*/bases/1/*/*")), 1 << 30)
    monkeypatch.setattr(module, "_MESSAGE_BYTES_MAX", 100_000)
    tracemalloc.start()
    try:
        with pytest.raises(ArchiveDamaged):
            archive.describe_base(huge_base)
        with pytest.raises(ArchiveDamaged):
            list(archive.chunks(huge_base, description))
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()


def test_objects_with_malformed_names_in_an_archive_are_ignored(archive: Archive) -> None:
    for name in ("bases/1/x", f"bases/1/{FIRST}/3_n", f"log/1/{FIRST}/{'9' * 21}_{'0' * 20}", "volumes/ab/latest_1"):
        archive.store.put(f"_backups/{ID}/{name}", [b"x"])
    archive.store.put("_backups/clusters/README", [b"x"])
    assert (archive.bases(), archive.segments(1), archive.volumes()) == ([], [], ([], []))
    assert list(archives_in(archive.store)) == [ID]


@pytest.mark.parametrize(
    ("after", "spans", "expected"),
    [
        (0, [(2, 4), (0, 2)], [(0, 2), (2, 4)]),
        (3, [(0, 2), (2, 4), (4, 5)], [(2, 4), (4, 5)]),
        (2, [(0, 2)], []),
        (0, [(0, 2), (0, 5), (2, 3), (3, 7)], [(0, 5), (3, 7)]),
        (0, [(0, 2), (3, 4), (4, 5)], [(0, 2)]),
        (0, [(1, 2)], []),
    ],
    ids=["in order", "from a base", "nothing new", "two leaders", "a gap", "a gap at first"],
)
def test_a_segment_chain_allows_overlaps_and_stops_at_a_gap(
    after: int, spans: list[tuple[int, int]], expected: list[object]
) -> None:
    segments = [ArchiveSegment(FIRST, *span, ObjectInfo("", 0, 0.0)) for span in spans]
    assert [segment[1:3] for segment in chain(after, segments)] == expected


def test_pruning_keeps_the_objects_of_retained_bases_and_everything_newer(archive: Archive, tmp_path: Path) -> None:
    former, other_group = add_base(archive, 0), add_base(archive, 0, group=2)
    old, abandoned, retained_base, between, current = (add_base(archive, index, SECOND) for index in (0, 5, 10, 20, 30))
    newer, unfinished = add_base(archive, 0, "000003-cccccccc"), add_base(archive, 40, SECOND)
    for base in (abandoned, unfinished):
        next(tmp_path.glob(f"_backups/{ID}/bases/{base.path}.*")).unlink()
    pruned_segments = [add_segment(archive, former, 0, 50), add_segment(archive, old, 0, 10)]
    retained_segments = [add_segment(archive, old, *span) for span in ((8, 12), (12, 35))] + [add_segment(archive, newer, 0, 1)]
    foreign = add_segment(archive, other_group, 0, 1)
    assert archive.segments(1) == pruned_segments + retained_segments
    assert archive.segments(1, retained_base) == retained_segments
    archive.remove_bases(1, [retained_base, current])
    assert archive.bases() == [retained_base, current, newer, other_group]
    assert (archive.segments(1), archive.segments(2)) == (retained_segments, [foreign])
    parts = {info.key.split("/parts/")[1].rpartition("/")[0] for info in archive.store.list(f"_backups/{ID}/parts/")}
    assert parts == {survivor.path for survivor in (retained_base, current, unfinished, newer, other_group)}
    assert between.path not in parts


def test_destroying_an_archive_leaves_the_others(archive: Archive) -> None:
    other = Archive(archive.store, "f" * 16, KEY)
    other.create()
    add_base(other, 0)
    others = [info.key for info in archive.store.list("") if ID not in info.key]
    add_segment(archive, add_base(archive, 0), 0, 1)
    archive.add(Latest.of(description := admin_pb2.Backup(uuid="ab", group=1)), description)
    archive.destroy()
    assert [info.key for info in archive.store.list("")] == others


def test_an_upload_that_arrives_after_the_deletion_does_not_revive_the_archive(archive: Archive) -> None:
    base = add_base(archive, 0)
    archive.destroy()
    add_segment(archive, base, 0, 1)
    archive.set_writer(1, base.timeline, "late")
    assert not archives_in(archive.store)


def add_latest(archive: Archive, uuid: str, group: int) -> Latest:
    description = admin_pb2.Backup(volume="private-volume", uuid=uuid, group=group)
    archive.add(Latest.of(description), description)
    return Latest.of(description)


@pytest.mark.parametrize("read", [0, 1])
def test_listing_backups_finds_a_volume_that_moves_to_another_raft_group_meanwhile(
    archive: Archive, monkeypatch: pytest.MonkeyPatch, read: int
) -> None:
    """Regression: a restore missed the moving volume, and assumed that another volume with the same name was the only one."""
    old, expiring, describe, reads = add_latest(archive, "ab", 1), add_backup(archive, 1), archive.describe, itertools.count()
    add_latest(archive, "cd", 1)

    def describe_during_move(entries: list[Latest | Earlier]) -> Iterator[admin_pb2.Backup]:
        if next(reads) == read:
            add_latest(archive, "ab", 2)
            archive.remove([old, expiring])
        return describe(entries)

    monkeypatch.setattr(archive, "describe", describe_during_move)
    assert [(backup.about.uuid, backup.entry.group) for backup in source.backups(archive, "private-volume")] == [
        ("ab", 2),
        ("cd", 1),
    ]


def test_the_error_for_a_missing_latest_backup_names_the_newest_backup(archive: Archive) -> None:
    _, newest = add_backup(archive, 1), add_backup(archive, 2)
    with pytest.raises(ClientError, match=f"no backup latest .* newest is {newest.name}"):
        source.select_backup(source.OpenedArchive(archive, archive.store.url), "private-volume", "latest")


def test_a_volume_without_an_intact_description_is_found_by_its_uuid(
    archive: Archive, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    entry = add_backup(archive, 1)
    next(tmp_path.glob("_backups/*/volumes/ab/*")).write_bytes(b"rot")
    assert not source.backups(archive, "private-volume")
    assert "--volume ab" in capsys.readouterr().err
    assert [(backup.entry, backup.about.created_s) for backup in source.backups(archive, "ab")] == [(entry, 1767225600)]
