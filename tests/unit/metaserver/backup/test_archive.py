"""The objects of an archive: without the recovery key, nobody can read, forge or exchange one (invariant B4)."""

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
#: Compression leaves noise as it is.
MARKER = os.urandom(24).hex().encode()[:16] + os.urandom(16)


@pytest.fixture
def archive(tmp_path: Path) -> Archive:
    made = Archive(LocalDir(tmp_path), ID, KEY)
    made.create()
    return made


def add_base(archive: Archive, at: int, timeline: str = FIRST, group: int = 1) -> Base:
    return archive.add_base(group, timeline, at, changelog_pb2.ArchivedBase(digest=MARKER), [MARKER, b"chunk"])


def add_segment(archive: Archive, base: Base, after: int, last: int) -> ArchiveSegment:
    segment = changelog_pb2.ArchivedSegment()
    segment.batches.add(records=MARKER, last=last)
    archive.add_segment(base, after, segment)
    return next(one for one in archive.segments(base.group) if one[:3] == (base.timeline, after, last))


def add_backup(archive: Archive, number: int) -> Earlier:
    entry = Earlier("ab", "20260101T000000Z", number, 1, FIRST, 5, 7)
    archive.add(entry, admin_pb2.Backup(volume="private-volume", uuid="ab", name=entry.name))
    return entry


def test_what_is_written_is_read_again_and_the_store_shows_none_of_it(
    archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "OBJECT_BYTES", len(MARKER))
    base = add_base(archive, 3)
    segment, entry, about = add_segment(archive, base, 3, 5), add_backup(archive, 1), archive.describe_base(base)
    archive.add_timeline(1, "cluster", changelog_pb2.ArchivedTimeline())
    assert archive.end("cluster", "private reason")
    assert (archive.bases(), about.parts, list(archive.chunks(base, about))) == ([base], 2, [MARKER, b"chunk"])
    assert [one.batches[0].records for one in archive.read_segments([segment])] == [MARKER]
    assert (archive.volumes(), archive.ending()) == (([], [entry]), "private reason")
    assert archives_in(archive.store) == {ID: key_id(KEY)}
    stored = b"".join(one.key.encode() + bytes(archive.store.get(one.key)) for one in archive.store.list(""))
    assert [one for one in (MARKER, b"private", KEY, KEY.hex().encode()) if one in stored] == []


def test_another_key_neither_reads_nor_forges(archive: Archive) -> None:
    own, stranger = add_base(archive, 3), Archive(archive.store, ID, bytes(32))
    assert (archive.exists(), stranger.exists()) == (True, False)
    with pytest.raises(ArchiveDamaged):
        list(stranger.chunks(own, archive.describe_base(own)))
    forged = add_base(stranger, 4)
    with pytest.raises(ArchiveDamaged):
        archive.describe_base(forged)
    add_segment(stranger, own, 3, 9)
    timelines = [one.add_timeline(1, "cluster", changelog_pb2.ArchivedTimeline()) for one in (archive, stranger)]
    assert stranger.end("cluster", "restore mine")
    assert (archive.ending(), archive.bases(), archive.segments(1), archive.timelines(1)) == (
        "",
        [own],
        [],
        [FIRST, timelines[0]],
    )
    entry = add_backup(archive, 1)
    add_backup(stranger, 2)
    assert [one.entry for one in source.backups(archive)] == [entry]


def test_an_object_is_valid_only_under_its_own_name(archive: Archive) -> None:
    base, other = add_base(archive, 3), Archive(archive.store, "f" * 16, KEY)
    wanted = add_segment(archive, base, 3, 5)
    for foreign in (add_segment(archive, base, 5, 7), add_segment(other, base, 3, 5)):
        archive.store.put(wanted.stored.key, [archive.store.get(foreign.stored.key)])
        with pytest.raises(ArchiveDamaged, match="is damaged"):
            list(archive.read_segments([wanted]))


def test_every_cut_and_every_flipped_bit_is_noticed(archive: Archive, tmp_path: Path) -> None:
    base = add_base(archive, 3)
    [file] = tmp_path.glob("_backups/*/bases/1/*/*")
    whole = file.read_bytes()
    key_name = range(8, 16)  # only tells which key to look for
    flipped = [
        whole[:at] + bytes([whole[at] ^ 1 << at % 8]) + whole[at + 1 :] for at in range(len(whole)) if at not in key_name
    ]
    for damaged in (*[whole[:at] for at in range(len(whole))], *flipped, whole + b"x"):
        file.write_bytes(damaged)
        with pytest.raises(ArchiveDamaged):
            archive.describe_base(base)
    file.unlink()
    with pytest.raises(ArchiveDamaged, match="is missing"):
        archive.describe_base(base)


def test_a_huge_object_is_not_read_into_memory(archive: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    swollen = archive.add_base(1, FIRST, 3, about := changelog_pb2.ArchivedBase(), [bytes(4 << 20)])
    os.truncate(next(tmp_path.glob("_backups/*/bases/1/*/*")), 1 << 30)
    monkeypatch.setattr(module, "_MESSAGE_BYTES_MAX", 100_000)
    tracemalloc.start()
    try:
        with pytest.raises(ArchiveDamaged):
            archive.describe_base(swollen)
        with pytest.raises(ArchiveDamaged):
            list(archive.chunks(swollen, about))
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()


def test_names_that_no_cluster_writes_are_ignored(archive: Archive) -> None:
    for name in ("bases/1/x", f"bases/1/{FIRST}/3_n", f"log/1/{FIRST}/{'9' * 21}_{'0' * 20}", "volumes/ab/latest_1"):
        archive.store.put(f"_backups/{ID}/{name}", [b"x"])
    archive.store.put("_backups/clusters/README", [b"x"])
    assert (archive.bases(), archive.segments(1), archive.volumes()) == ([], [], ([], []))
    assert list(archives_in(archive.store)) == [ID]


@pytest.mark.parametrize(
    ("after", "spans", "wanted"),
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
def test_a_chain_takes_overlaps_and_ends_at_a_gap(after: int, spans: list[tuple[int, int]], wanted: list[object]) -> None:
    segments = [ArchiveSegment(FIRST, *span, ObjectInfo("", 0, 0.0)) for span in spans]
    assert [one[1:3] for one in chain(after, segments)] == wanted


def test_pruning_leaves_what_the_kept_bases_need_and_all_that_is_newer(archive: Archive, tmp_path: Path) -> None:
    former, other_group = add_base(archive, 0), add_base(archive, 0, group=2)
    old, abandoned, kept, between, current = (add_base(archive, at, SECOND) for at in (0, 5, 10, 20, 30))
    newer, unfinished = add_base(archive, 0, "000003-cccccccc"), add_base(archive, 40, SECOND)
    for base in (abandoned, unfinished):
        next(tmp_path.glob(f"_backups/{ID}/bases/{base.path}.*")).unlink()
    gone = [add_segment(archive, former, 0, 50), add_segment(archive, old, 0, 10)]
    staying = [add_segment(archive, old, *span) for span in ((8, 12), (12, 35))] + [add_segment(archive, newer, 0, 1)]
    foreign = add_segment(archive, other_group, 0, 1)
    assert archive.segments(1) == gone + staying
    assert archive.segments(1, kept) == staying
    archive.remove_bases(1, [kept, current])
    assert archive.bases() == [kept, current, newer, other_group]
    assert (archive.segments(1), archive.segments(2)) == (staying, [foreign])
    parts = {one.key.split("/parts/")[1].rpartition("/")[0] for one in archive.store.list(f"_backups/{ID}/parts/")}
    assert parts == {one.path for one in (kept, current, unfinished, newer, other_group)}
    assert between.path not in parts


def test_destroying_an_archive_leaves_the_others(archive: Archive) -> None:
    other = Archive(archive.store, "f" * 16, KEY)
    other.create()
    add_base(other, 0)
    others = [one.key for one in archive.store.list("") if ID not in one.key]
    add_segment(archive, add_base(archive, 0), 0, 1)
    archive.add(Latest.of(about := admin_pb2.Backup(uuid="ab", group=1)), about)
    archive.destroy()
    assert [one.key for one in archive.store.list("")] == others


def add_latest(archive: Archive, uuid: str, group: int) -> Latest:
    about = admin_pb2.Backup(volume="private-volume", uuid=uuid, group=group)
    archive.add(Latest.of(about), about)
    return Latest.of(about)


@pytest.mark.parametrize("read", [0, 1])
def test_a_volume_that_moves_while_its_backups_are_listed_is_found(
    archive: Archive, monkeypatch: pytest.MonkeyPatch, read: int
) -> None:
    """A restore took another volume with the same name for the only one."""
    old, expiring, describe, reads = add_latest(archive, "ab", 1), add_backup(archive, 1), archive.describe, itertools.count()
    add_latest(archive, "cd", 1)

    def overtaken(entries: list[Latest | Earlier]) -> Iterator[admin_pb2.Backup]:
        if next(reads) == read:
            add_latest(archive, "ab", 2)
            archive.remove([old, expiring])
        return describe(entries)

    monkeypatch.setattr(archive, "describe", overtaken)
    assert [(one.about.uuid, one.entry.group) for one in source.backups(archive, "private-volume")] == [("ab", 2), ("cd", 1)]


def test_a_volume_without_a_latest_state_names_its_newest_backup(archive: Archive) -> None:
    _, newest = add_backup(archive, 1), add_backup(archive, 2)
    with pytest.raises(ClientError, match=f"no backup latest .* newest is {newest.name}"):
        source.chosen(source.OpenedArchive(archive, archive.store.url), "private-volume", "latest")


def test_a_volume_without_an_intact_description_is_found_by_its_uuid(
    archive: Archive, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    entry = add_backup(archive, 1)
    next(tmp_path.glob("_backups/*/volumes/ab/*")).write_bytes(b"rot")
    assert not source.backups(archive, "private-volume")
    assert "--volume ab" in capsys.readouterr().err
    assert [(one.entry, one.about.created_s) for one in source.backups(archive, "ab")] == [(entry, 1767225600)]
