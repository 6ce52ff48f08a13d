"""Backups in a store: complete or not there, the newest kept, and no more in memory than a part."""

from __future__ import annotations

import io
import json
import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.backup import backup_rounds, backups, dump_file, merging
from keelfs.admin.backup.backup_rounds import Rounds
from keelfs.base.errors import ClientError
from keelfs.objects import ownership, sharing
from keelfs.objects.layout import ObjectNames, Origin, object_key
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.object_store import ObjectDenied
from keelfs.objects.purge import purge_volume
from keelfs.protos import admin_pb2, changelog_pb2, dump_frames
from keelfs.protos.dump_pb2 import Batch, End, Header, Node, Records
from tests.logs import capture_logs
from tests.waiting import wait_for

HOUR = 3600.0


def dump(number: int = 0, files: int = 300, version: int = dump_frames.VERSION, base: str = "") -> bytes:
    writer = dump_frames.FrameWriter()
    header = Header(id=f"{number:032x}"[::-1], volume="v", base=base)
    out = [writer.start(version), writer.frame(dump_frames.HEADER, header.SerializeToString())]
    nodes = [Node(mode=0o40755), *[Node(name=b"%d" % one, mode=0o100644) for one in range(files)]]
    out += [
        writer.frame(dump_frames.BATCH, Batch(nodes=nodes[at : at + 100]).SerializeToString())
        for at in range(0, files + 1, 100)
    ]
    end = End(batches=len(out) - 2, nodes=files + 1, names=files, files=files, directories=1)
    return b"".join([*out, writer.frame(dump_frames.END, end.SerializeToString())])


def pieces(data: bytes, size: int = 1000) -> Iterator[bytes]:
    return (data[at : at + size] for at in range(0, len(data), size))


@pytest.fixture
def store(tmp_path: Path) -> LocalDir:
    return LocalDir(tmp_path / "objects")


def test_a_backup_is_the_dump_in_parts(store: LocalDir, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "PART_BYTES", 200)
    data = dump()
    made = backups.save(store, "v", pieces(data), 1000.5)
    assert (made.files, made.size, made.volume) == (300, len(data), "v")
    assert made.parts > 2
    assert backups.find(store) == backups.find(store, "v") == [made]
    assert b"".join(merging.dump_of(store, made)) == data
    stream = backups.PieceReader(merging.dump_of(store, made))
    assert sum(1 for _ in dump_file.checked(stream, "it")) == 6


@pytest.mark.parametrize("cut", [0, 5, 100, -1])
def test_an_interrupted_backup_does_not_count_and_is_removed_after_a_day(store: LocalDir, tmp_path: Path, cut: int) -> None:
    with pytest.raises(ClientError, match="incomplete or damaged"):
        backups.save(store, "v", pieces(dump()[:cut]), 0.0)
    store.put("_backups/v/20260101T000000Z_00000000/0", [b"half"])
    assert backups.find(store) == []
    made = backups.save(store, "v", pieces(dump()), 1e10)  # only the store's own clock tells an object's age
    whole = {f"{made.start}0", f"{made.start}complete"}
    assert backups.prune(store, "v", 1) == []
    assert len(list(store.list("_backups/"))) == 3
    (half,) = tmp_path.rglob("20260101T000000Z_00000000/0")
    os.utime(half, (0, half.stat().st_mtime - 25 * HOUR))
    backups.prune(store, "v", 1)
    assert {info.key for info in store.list("_backups/")} == whole


@pytest.mark.parametrize("wrong_s", [1.0, 1e10])
def test_a_wrong_clock_does_not_change_which_backups_are_the_newest(store: LocalDir, wrong_s: float) -> None:
    for now_s in (1e9, wrong_s, 1e9 + HOUR):
        made = backups.save(store, "v", pieces(dump()), now_s)
        backups.prune(store, "v", 1)
        assert backups.find(store) == [made]


class Cluster:
    """The admin calls that a round needs."""

    def __init__(self, store: LocalDir, **settings: int) -> None:
        self.found = admin_pb2.Volume(name="v", created_ns=0, settings_json=json.dumps({"store": store.url} | settings))
        self.dumps = 0
        self.noted: dict[str, dict[str, Any]] = {}

    def grants(self) -> None:
        """The caller is an administrator."""

    def volumes(self) -> list[admin_pb2.Volume]:
        return [self.found, admin_pb2.Volume(name="half", loading=True), admin_pb2.Volume(name="gone", destroyed=True)]

    def own_volumes(self) -> list[admin_pb2.Volume]:
        return self.volumes()

    def members(self) -> admin_pb2.MembersReply:
        return admin_pb2.MembersReply(cluster_id="c1")

    def mirror_status(self) -> changelog_pb2.MirrorStatusReply:
        return changelog_pb2.MirrorStatusReply()

    def set_volume(self, name: str, changes_json: str) -> admin_pb2.Volume:
        self.noted[name] = self.noted.get(name, {}) | json.loads(changes_json)
        if name == self.found.name:
            self.found.settings_json = json.dumps(json.loads(self.found.settings_json) | self.noted[name])
        return self.found

    def dump(self, volume: str, path: bytes, backup: str = "", base: str = "", position: bytes = b"") -> Iterator[bytes]:
        self.dumps += 1
        return pieces(dump(self.dumps, 0 if base else 300, dump_frames.OF_RECORDS if backup else dump_frames.VERSION, base))


class WithSnapshots(Cluster):
    """A cluster that can create snapshots."""

    def __init__(self, store: LocalDir, **settings: int) -> None:
        super().__init__(store, **settings)
        self.found.can_snapshot = self.found.has_backup_snapshots = True
        self.snapshots: dict[str, float] = {}  # when each was created
        self.now_s = 0.0

    def backup_snapshots(self, volume: str, *, create: Sequence[str] = (), delete: Sequence[str] = ()) -> dict[str, float]:
        self.snapshots = {name: then_s for name, then_s in self.snapshots.items() if name not in delete}
        self.snapshots |= dict.fromkeys(create, self.now_s)
        return {name: self.now_s - then_s for name, then_s in self.snapshots.items()}

    def round_at(self, hour: float) -> str:
        """Returns the error."""
        self.now_s = hour * HOUR
        return "".join(done.error for done in backup_rounds.run(self, self.now_s, due_only=True))  # type: ignore[arg-type]


def test_the_default_count_covers_a_week_at_any_hour() -> None:
    kept: list[backups.Backup] = []
    for hour in range(12 * 24):
        kept.append(backups.Backup(str(hour), "v", "v", 0, hour * HOUR, 0, 0, 0, 0, 0, hour, keeps_data=True))
        old = backups.expired(kept, backup_rounds.COUNT_DEFAULT)
        kept = [one for one in kept if one not in old]
        ages = [hour - one.number for one in kept]
        assert len(kept) == min(hour + 1, 24)
        assert set(range(min(hour, 16))) <= set(ages)
        assert min(hour, 7 * 24) <= ages[0] < 8 * 24


def test_a_snapshot_lasts_as_long_as_its_backup(store: LocalDir, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = WithSnapshots(store, backup_count=3)
    assert not cluster.round_at(1)
    cluster.snapshots["under way, or crashed"] = 1.5 * HOUR
    for hour in (2, 3):
        assert not cluster.round_at(hour)
        assert set(cluster.snapshots) == {"under way, or crashed", *backups.names(store, "v")}
    assert not cluster.round_at(4)
    assert [one.created_s / HOUR for one in backups.find(store)] == [1, 3, 4]
    assert set(cluster.snapshots) == backups.names(store, "v")
    monkeypatch.setattr(cluster, "dump", lambda *_: pieces(dump(version=dump_frames.OF_RECORDS)[:-1]))
    assert "cut" in cluster.round_at(5)
    assert set(cluster.snapshots) == backups.names(store, "v")


def links(store: LocalDir) -> set[str]:
    return {info.key.split("/")[2] for info in store.list("_backups/")}


@pytest.mark.parametrize("chain_max", [3, 200])
def test_the_store_has_exactly_the_links_of_the_kept_backups(
    store: LocalDir, monkeypatch: pytest.MonkeyPatch, chain_max: int
) -> None:
    monkeypatch.setattr(backups, "CHAIN_MAX", chain_max)
    cluster, lengths = WithSnapshots(store, backup_count=3), []
    for hour in range(1, 14):
        assert not cluster.round_at(hour)
        kept = backups.find(store)
        assert links(store) == {link.name for one in kept for link in one.chain}
        assert not any(backups.damaged_link(store, one) for one in kept)
        assert sum(link.size for link in kept[-1].chain[1:-1]) < kept[-1].chain[0].size
        lengths.append(len(kept[-1].chain))
    assert 3 <= max(lengths) <= chain_max
    assert lengths.count(1) > 1
    backup_rounds.delete(cluster, cluster.found, kept[:-1])  # type: ignore[arg-type]
    assert (links(store), set(cluster.snapshots)) == ({link.name for link in kept[-1].chain}, {kept[-1].name})
    cluster.set_volume("v", json.dumps({"backup_count": 1}))
    for hour in (14, 15):
        assert not cluster.round_at(hour)
        assert len(links(store)) == 1


@pytest.mark.parametrize("is_missing", [False, True])
def test_a_damaged_link_is_reported_and_the_next_backup_is_a_full_one(store: LocalDir, is_missing: bool) -> None:
    cluster = WithSnapshots(store)
    assert not any(cluster.round_at(hour) for hour in (1, 2, 3))
    _, second, third = backups.find(store)
    key = f"{second.start}r0"
    store.delete([key])
    if not is_missing:
        store.put(key, [bytes(second.size)])
    assert cluster.round_at(4).endswith(f"cannot be restored: {second.name}, {third.name}")
    assert second.name in cluster.noted["v"]["backup_error"]
    assert not cluster.round_at(5)
    assert [len(one.chain) for one in backups.find(store)] == [1, 2, 3, 1, 2]


def test_an_increment_fails_if_its_base_is_removed_meanwhile(store: LocalDir) -> None:
    assert not WithSnapshots(store).round_at(1)
    (base,) = backups.find(store)

    def slowly() -> Iterator[bytes]:
        backups.remove(store, "v", [base])
        yield dump(version=dump_frames.OF_RECORDS, base=base.name)

    with pytest.raises(ClientError, match="was deleted"):
        backups.save(store, "v", slowly(), 0.0, backups.new_name(0.0), base)
    assert not links(store)


def test_a_slow_backup_fails_if_another_process_has_deleted_its_snapshot(
    store: LocalDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = WithSnapshots(store)
    assert not cluster.round_at(1)

    def slowly(*_: object) -> Iterator[bytes]:
        monkeypatch.undo()
        assert not cluster.round_at(5)
        yield dump(version=dump_frames.OF_RECORDS)

    monkeypatch.setattr(cluster, "dump", slowly)
    assert "lost its snapshot" in cluster.round_at(2)
    assert set(cluster.snapshots) == backups.names(store, "v") == links(store)


def test_a_backup_keeps_its_snapshot_and_its_parts_for_as_long_as_it_writes(store: LocalDir, tmp_path: Path) -> None:
    cluster, slow = WithSnapshots(store), backups.new_name(1.5 * HOUR)
    assert not cluster.round_at(1)
    cluster.snapshots[slow] = 1.5 * HOUR
    for part in ("r0", "r1"):
        store.put(f"_backups/v/{slow}/{part}", [b"part"])
    first, last = sorted(tmp_path.rglob(f"{slow}/r*"))
    os.utime(first, (0, 0))
    assert not cluster.round_at(30)
    assert slow in cluster.snapshots
    assert first.exists()
    os.utime(last, (0, 0))
    assert not cluster.round_at(31)
    assert slow not in cluster.snapshots
    assert not first.exists()


def test_a_description_that_is_misread_once_keeps_its_chain(store: LocalDir) -> None:
    cluster = WithSnapshots(store)
    assert not any(cluster.round_at(hour) for hour in (1, 2, 3))
    *older, newest = backups.find(store)
    description = bytes(store.get(key := f"{newest.start}complete"))
    store.put(key, [description[:-1]])
    backups.remove(store, "v", older)
    store.put(key, [description])
    assert not backups.damaged_link(store, newest)


@pytest.mark.parametrize(
    "wrong",
    [
        '"number": "1"',
        '"created_s": NaN',
        '"created_s": 1e300',
        '"parts": 1000000000000',
        '"chain": [["../x", 1, [1]]]',
        '"chain": [["20260101T000000Z_00000000", null, [1]]]',
        pytest.param('"base": ' + "[" * 100_000, id="nested"),
    ],
)
def test_a_forged_description_stops_no_backup(store: LocalDir, wrong: str) -> None:
    cluster = WithSnapshots(store)
    assert not any(cluster.round_at(hour) for hour in (1, 2))
    first, second = backups.find(store)
    key = f"{second.start}complete"
    store.put(key, [bytes(store.get(key))[:-1] + f", {wrong}}}".encode()])
    assert backups.find(store) == [first]
    assert not cluster.round_at(3)


def test_a_backup_that_is_removed_during_a_listing_is_left_out(store: LocalDir, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = (backups.save(store, "v", pieces(dump()), now_s) for now_s in (0.0, 1.0))
    listed = list(store.list("_backups/"))
    backups.remove(store, "v", [first])
    monkeypatch.setattr(LocalDir, "list", lambda *_: iter(listed))
    assert backups.find(store) == [second]


def test_a_lower_count_frees_space_although_no_backup_can_be_made(store: LocalDir, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = WithSnapshots(store)
    assert not any(cluster.round_at(hour) for hour in (1, 2, 3))
    newest = backups.find(store)[-1].name
    cluster.set_volume("v", json.dumps({"backup_count": 1}))
    monkeypatch.setattr(cluster, "dump", lambda *_: pieces(dump()[:-1]))
    assert cluster.round_at(4)
    assert set(cluster.snapshots) == backups.names(store, "v") == {newest}


@pytest.mark.parametrize("interval_s", [0, 3600])
def test_backups_that_are_out_of_sight_keep_their_data_for_a_week(store: LocalDir, tmp_path: Path, interval_s: int) -> None:
    cluster = WithSnapshots(store, backup_count=2)
    assert not cluster.round_at(1)
    (first,) = cluster.snapshots
    cluster.set_volume("v", json.dumps({"backup_interval_s": interval_s}))
    shutil.rmtree(tmp_path / "objects" / "_backups")
    for hour in (5, 10, 7 * 24):
        assert not cluster.round_at(hour)
        assert first in cluster.snapshots
    assert not cluster.round_at(9 * 24)
    assert set(cluster.snapshots) == backups.names(store, "v")


def test_backups_go_on_after_a_clock_that_was_ahead_is_corrected(store: LocalDir) -> None:
    cluster = Cluster(store, backup_interval_s=3600)
    for now_s in (1e10, 1e9, 1e9 + 600, 1e9 + HOUR):
        list(backup_rounds.run(cluster, now_s, due_only=True))  # type: ignore[arg-type]
    assert [one.created_s for one in backups.find(store)] == [1e10, 1e9, 1e9 + HOUR]


def test_rounds_keep_the_interval_and_the_count(store: LocalDir) -> None:
    cluster = Cluster(store, backup_interval_s=3600, backup_count=3)
    for minute in range(0, 8 * 60, 10):
        for done in backup_rounds.run(cluster, minute * 60.0, due_only=True):  # type: ignore[arg-type]
            assert not done.error
    assert cluster.dumps == 7
    assert [one.created_s / HOUR for one in backups.find(store, "v")] == [5, 6, 7]
    assert len(list(store.list("_backups/"))) == 6
    assert cluster.noted == {"v": {"backup_last_s": 7 * 3600}}


def test_a_volume_without_an_interval_is_backed_up_only_when_asked(store: LocalDir) -> None:
    cluster = Cluster(store, backup_interval_s=0)
    assert list(backup_rounds.run(cluster, 1e9, due_only=True)) == []  # type: ignore[arg-type]
    assert [one.volume for one in backup_rounds.run(cluster, 1e9, due_only=False)] == ["v"]  # type: ignore[arg-type]


def test_a_store_that_is_away_is_told_and_stops_no_other_volume(store: LocalDir, tmp_path: Path) -> None:
    cluster = Cluster(store)
    elsewhere = tmp_path / "on another machine"
    bad = admin_pb2.Volume(name="bad", settings_json=json.dumps({"store": f"file://{elsewhere}"}))
    cluster.volumes = lambda: [bad, cluster.found]  # type: ignore[method-assign]
    first, second = backup_rounds.run(cluster, 1e9, due_only=True)  # type: ignore[arg-type]
    assert first.volume == "bad"
    assert "not on this machine" in first.error
    assert not elsewhere.exists()
    assert (second.volume, second.error) == ("v", "")
    assert "not on this machine" in cluster.noted["bad"]["backup_error"]


def test_missing_credentials_are_noted_before_the_first_backup_is_due(store: LocalDir, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(store)
    cluster.found.created_ns = 10**12

    def denied(url: str) -> LocalDir:
        raise ObjectDenied("Unable to locate credentials")

    with monkeypatch.context() as patch:
        patch.setattr(backup_rounds, "open_store", denied)
        [failed] = backup_rounds.run(cluster, 1060.0, due_only=True)  # type: ignore[arg-type]
    assert "credentials" in failed.error
    assert cluster.noted == {"v": {"backup_error": "Unable to locate credentials"}}
    assert list(backup_rounds.run(cluster, 1660.0, due_only=True)) == []  # type: ignore[arg-type]
    assert cluster.noted == {"v": {"backup_error": ""}}


def test_a_destroyed_volume_leaves_shared_data_in_place(store: LocalDir) -> None:
    for prefix in ("v", "old", "other"):
        for number in (1, 2):
            store.put(object_key(prefix, number, 0, 1), [b"x"])
    backups.save(store, "v", pieces(dump()), 0.0)
    sharing.declare(store, "old", "aa", 1)
    for prefix in ("v", "old"):
        ownership.write(store, prefix, ownership.Owner("c1", "bb"))
    sharing.declare(store, "other", "bb", 2)
    sharing.declare(store, "v", sharing.BACKUPS, sharing.EVERY_SLICE)  # it was adopted, and has claimed its objects back
    names = ObjectNames("v", {1: Origin("old", True), 2: Origin("other", False)})
    assert purge_volume(store.url, names, "bb") == 7
    left = [object_key("old", 1, 0, 1), "old/shared/aa_1", object_key("other", 1, 0, 1), object_key("other", 2, 0, 1)]
    assert [info.key for info in store.list("")] == left


def test_a_destroyed_volume_leaves_the_backups_of_the_one_that_it_adopted(store: LocalDir) -> None:
    store.put(object_key("lost", 1, 0, 1), [b"x"])
    backups.save(store, "lost", pieces(dump()), 0.0)
    sharing.declare(store, "lost", sharing.BACKUPS, sharing.EVERY_SLICE)
    before = list(store.list(""))
    store.put(object_key("v", 1, 0, 1), [b"x"])
    assert purge_volume(store.url, ObjectNames("v", {1: Origin("lost", True)}), "bb") == 1
    assert list(store.list("")) == before


def test_every_flipped_bit_and_every_missing_frame_is_noticed() -> None:
    data = dump(files=3)
    assert len(list(dump_frames.frames(io.BytesIO(data).read))) == 3
    for at in range(len(data)):
        with pytest.raises(dump_frames.DumpDamaged):
            list(dump_frames.frames(io.BytesIO(data[:at]).read))
        flipped = data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :]
        with pytest.raises(dump_frames.DumpDamaged):
            list(dump_frames.frames(io.BytesIO(flipped).read))
    whole = dump(files=300)
    second = whole.index(b"\2", 12)
    head = int.from_bytes(whole[second + 1 : second + 5], "big")
    with pytest.raises(dump_frames.DumpDamaged):
        list(dump_frames.frames(io.BytesIO(whole[:second] + whole[second + 9 + head :]).read))
    with pytest.raises(dump_frames.DumpDamaged, match="goes on"):
        list(dump_frames.frames(io.BytesIO(data + b"x").read))


def test_a_round_that_fails_is_repeated_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.admin.backup.backup_rounds.FIRST_S", 0.01)
    monkeypatch.setattr("sys.executable", "/bin/false")
    with capture_logs() as logs:
        rounds = Rounds(3600, "", {})
        try:
            wait_for(lambda: len(logs) >= 2, "a second round")
        finally:
            rounds.stop()


@pytest.mark.parametrize(("hour", "count", "resumes"), [(3, 24, True), (30, 24, False), (3, 1, False)])
def test_a_round_continues_an_interrupted_backup_and_then_releases_its_snapshot(
    store: LocalDir, monkeypatch: pytest.MonkeyPatch, hour: int, count: int, resumes: bool
) -> None:
    def records(volume: str, path: bytes, backup: str, base: str, position: bytes) -> Iterator[bytes]:
        writer, header = dump_frames.FrameWriter(), Header(base=base, position=position)
        yield writer.start(dump_frames.OF_RECORDS) + writer.frame(dump_frames.HEADER, header.SerializeToString())
        yield writer.frame(dump_frames.BATCH, Records(position=position + b"+").SerializeToString())
        if cluster.now_s == hour * HOUR:
            assert position == (b"++" if resumes else b"")
            yield writer.frame(dump_frames.END, b"")

    cluster = WithSnapshots(store)
    monkeypatch.setattr(backups, "PART_BYTES", 1)
    monkeypatch.setattr(cluster, "dump", records)
    assert all("cut" in cluster.round_at(failing) for failing in (1, 2))
    assert (list(cluster.snapshots.values()), backups.find(store)) == ([HOUR], [])
    cluster.set_volume("v", json.dumps({"backup_count": count}))
    assert not cluster.round_at(hour)
    [made] = backups.find(store)
    assert (len(made.chain), backups.damaged_link(store, made)) == (3 if resumes else 1, "")
    assert (set(cluster.snapshots), links(store)) == ({made.name}, {link.name for link in made.chain})
    assert not backups.unfinished(store, "v")


def test_a_full_backup_resumes_when_the_server_has_refused_an_increment(
    store: LocalDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a repair, or `chattr -d`."""

    def records(volume: str, path: bytes, backup: str, base: str, position: bytes) -> Iterator[bytes]:
        writer, header = dump_frames.FrameWriter(), Header(base=base if position else "", position=position)
        yield writer.start(dump_frames.OF_RECORDS) + writer.frame(dump_frames.HEADER, header.SerializeToString())
        yield writer.frame(dump_frames.BATCH, Records(position=position + b"+").SerializeToString())
        if position:
            yield writer.frame(dump_frames.END, b"")

    cluster = WithSnapshots(store)
    assert not cluster.round_at(1)
    monkeypatch.setattr(backups, "PART_BYTES", 1)
    monkeypatch.setattr(cluster, "dump", records)
    assert "cut" in cluster.round_at(2)
    assert not cluster.round_at(3)
    assert [(one.base, one.interruptions) for one in backups.find(store)] == [("", 0), ("", 1)]
    assert set(cluster.snapshots) == backups.names(store, "v")
