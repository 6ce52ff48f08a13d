"""Objects: every fault is found and names the file; what the disk cache has whole is put back; errors are no findings."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from keelfs.admin.fsck import cached_blocks, objects
from keelfs.admin.fsck.findings import Findings
from keelfs.admin.fsck.run import FsckOptions, run
from keelfs.admin.fsck.source import StoppedNode
from keelfs.base.exit_codes import FsckExitCode
from keelfs.base.part import WHOLE, Part
from keelfs.base.saved_steps import saved_steps
from keelfs.core import codec, keys
from keelfs.core.cluster import mirror
from keelfs.objects import block
from keelfs.objects.foreign import reference
from keelfs.objects.layout import ObjectNames, object_key
from keelfs.objects.object_store import ObjectStoreError
from keelfs.objects.volume_settings import VolumeSettings
from tests.kit.servers.checking import silent
from tests.kit.servers.fsck_scene import BLOCK, Editor, Scene, build
from tests.unit.admin.fsck.object_damage import flip, fsck, path_of


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    return build(tmp_path)


FAULTS: dict[str, tuple[str, bool, Callable[[Path], object]]] = {
    "missing": ("O1", False, Path.unlink),
    "truncated": ("O2", False, lambda path: path.write_bytes(path.read_bytes()[:-1])),
    "too long": ("O2", False, lambda path: path.write_bytes(path.read_bytes() + b"x")),
    "a bit in the data": ("O3", True, lambda path: flip(path, 12_345)),
    "a bit in the trailer": ("O3", True, lambda path: flip(path, -20)),
    "another object's bytes": ("O3", True, lambda path: path.write_bytes(bytes(path.stat().st_size))),
}


@pytest.mark.full
@pytest.mark.parametrize("name", FAULTS)
@pytest.mark.parametrize("index", [0, 2])
def test_a_fault_is_found_and_names_the_file(scene: Scene, name: str, index: int) -> None:
    number, deep, damage = FAULTS[name]
    damage(path_of(scene, index))
    if deep:
        assert fsck(scene, FsckOptions()).exit_code == FsckExitCode.OK, "a listing does not show it"
    found = fsck(scene, FsckOptions(deep=deep, repair=True, execute=True))
    assert found.exit_code == FsckExitCode.LEFT
    assert [(one.number, one.paths) for one in found.found] == [(number, ("/e/x/y/deep",))]
    assert path_of(scene, index).name in found.found[0].text


@pytest.mark.parametrize("others", [("e/x/y/deep", 1), ("d/big", 0)], ids=["block", "slice"])
def test_exchanged_objects_are_found(scene: Scene, others: tuple[str, int]) -> None:
    """Each is whole, and is not what its name says."""
    one, other = path_of(scene, 0), path_of(scene, others[1], others[0])
    data = one.read_bytes()
    one.write_bytes(other.read_bytes())
    other.write_bytes(data)
    assert fsck(scene, FsckOptions()).exit_code == FsckExitCode.OK, "a listing does not show it"
    found = fsck(scene, FsckOptions(deep=True))
    assert found.counts == {"O3": 2}
    assert "holds block" in found.found[0].text


def test_the_parts_of_a_deep_check_read_every_object_once(scene: Scene) -> None:
    flip(path_of(scene, 0), 12_345)
    whole, *parts = (fsck(scene, FsckOptions(deep=True, part=part)) for part in (WHOLE, Part(0, 2), Part(1, 2)))
    assert sum(one.read_bytes for one in parts) == whole.read_bytes
    assert all(one.read_bytes for one in parts)
    assert [found for one in parts for found in one.found] == whole.found != []


@pytest.mark.full
@pytest.mark.parametrize("forgery", ["other bytes", "a reference"])
def test_an_object_that_does_not_match_its_digest_is_found(scene: Scene, tmp_path: Path, forgery: str) -> None:
    paths = [path_of(scene, index) for index in range(3)]
    ids = [ObjectNames("vol").block(str(path.relative_to(scene.objects))) for path in paths]
    digests = [block.prove(path.read_bytes(), one).digest for path, one in zip(paths, ids, strict=True)]
    with contextlib.closing(Editor(scene)) as editor:
        editor.put(keys.digests(scene.slice["e/x/y/deep"]), bytes([codec.VERSION]) + b"".join(digests))
    assert fsck(scene, FsckOptions(deep=True)).found == []
    if forgery == "a reference":
        paths[1].write_bytes(reference.encode(reference.Reference("bucket", "key", "etag", ""), ids[1]))
    else:
        paths[1].write_bytes(bytes(block.encode(bytes(BLOCK), ids[1])))
        shutil.copytree(scene.objects / "vol", cache_of(scene, tmp_path / "cache") / "vol")  # it repairs nothing
    with mock.patch("keelfs.admin.fsck.references.followed", return_value=()):  # the volume has no such source
        found = fsck(scene, FsckOptions(deep=True, cache=tmp_path / "cache", repair=True, execute=True))
    assert (found.exit_code, [(one.number, one.paths) for one in found.found]) == (
        FsckExitCode.LEFT,
        [("O6", ("/e/x/y/deep",))],
    )
    assert paths[1].name in found.found[0].text


def test_all_objects_gone(scene: Scene) -> None:
    shutil.rmtree(scene.objects / "vol")
    found = fsck(scene, FsckOptions())
    assert found.counts == {"O1": 9}


def test_a_store_that_is_away_is_trouble_and_no_finding(scene: Scene) -> None:
    shutil.rmtree(scene.objects)
    scene.objects.write_text("no directory")
    found = fsck(scene, FsckOptions(deep=True))
    assert (found.exit_code, found.found) == (FsckExitCode.OPERATIONAL, [])
    assert "could not be checked" in found.trouble[0]


def test_a_store_that_fails_now_and_then_is_asked_again() -> None:
    class Shaky:
        failures = 2

        def get(self, key: str) -> bytes:
            if self.failures:
                self.failures -= 1
                raise ObjectStoreError("busy", transient=True)
            return bytes(block.encode(b"x", names.block(key)))

    names = ObjectNames("v")
    assert objects.why_bad(Shaky(), names, object_key("v", 1, 0, 1)) == ""  # type: ignore[arg-type]


def test_other_volumes_objects_are_left_alone(scene: Scene) -> None:
    path_of(scene, 0).unlink()
    assert fsck(scene, FsckOptions(volume="other")).exit_code == FsckExitCode.OK
    assert fsck(scene, FsckOptions(volume="vol")).exit_code == FsckExitCode.LEFT


def cache_of(scene: Scene, cache: Path) -> Path:
    """Where a mount would cache the first volume."""
    with contextlib.closing(StoppedNode(scene.data)) as node, node.view(silent) as view:
        volume = codec.decode_volume(1, view.txn.get(keys.volume(1)) or b"")
    return cached_blocks.directory(cache, VolumeSettings.parse(volume.settings_json), volume.id)


def test_a_whole_copy_in_the_cache_is_put_back(scene: Scene, tmp_path: Path) -> None:
    directory = cache_of(scene, tmp_path / "cache")
    shutil.copytree(scene.objects / "vol", directory / "vol")
    path_of(scene, 0).unlink()
    flip(path_of(scene, 1), 5)
    options = FsckOptions(deep=True, cache=tmp_path / "cache", repair=True)
    assert fsck(scene, options).planned == 2
    repaired = fsck(scene, FsckOptions(deep=True, cache=tmp_path / "cache", repair=True, execute=True))
    assert (repaired.exit_code, repaired.repaired) == (FsckExitCode.REPAIRED, 2)
    assert fsck(scene, FsckOptions(deep=True)).exit_code == FsckExitCode.OK


def test_a_damaged_block_in_the_cache_is_removed(scene: Scene, tmp_path: Path) -> None:
    directory = cache_of(scene, tmp_path / "cache")
    shutil.copytree(scene.objects / "vol", directory / "vol")
    bad = directory / path_of(scene, 1).relative_to(scene.objects)
    flip(bad, 100)
    found = fsck(scene, FsckOptions(cache=tmp_path / "cache"))
    assert (found.exit_code, found.counts) == (FsckExitCode.LEFT, {"O4": 1})
    repaired = fsck(scene, FsckOptions(cache=tmp_path / "cache", repair=True, execute=True))
    assert (repaired.exit_code, bad.exists()) == (FsckExitCode.REPAIRED, False)


def test_what_was_deleted_since_the_state_was_taken_is_no_finding(scene: Scene) -> None:
    class Busy(StoppedNode):
        def held_now(self, slices: set[int], progress: object) -> set[int]:
            assert slices == {scene.slice["e/x/y/deep"]}
            return set()

    path_of(scene, 0).unlink()
    with contextlib.closing(Busy(scene.data)) as node:
        assert run(node, FsckOptions(deep=True), silent, lambda text: None).exit_code == FsckExitCode.OK


def with_another_store(scene: Scene, *, promoted: bool) -> Path:
    """The volume's objects are all in a second store, too: the one that a promoted mirror's volumes had before, or that of a
    mirror's source. The scene's is the mirror's own."""
    other = scene.data.parent / "other"
    shutil.copytree(scene.objects, other)
    editor = Editor(scene)
    volume = codec.decode_volume(1, editor.get(keys.volume(1)))
    settings = json.loads(volume.settings_json)
    if promoted:
        settings["far_store"] = f"file://{other}"
    else:
        own = mirror.MirrorStoreRecord(settings["store"], 1, 1, only=(f"vol/{scene.ino['e']}",))
        editor.put(keys.MIRROR, mirror.encode(mirror.Mirror(1, bytes(16), 1, "id", "host:1", store=own)))
        settings["store"] = f"file://{other}"
    editor.put(keys.volume(1), codec.encode_volume(volume._replace(settings_json=json.dumps(settings))))
    editor.close()
    return other


@pytest.mark.parametrize("promoted", [True, False])
def test_what_only_the_second_store_has_is_there(scene: Scene, promoted: bool) -> None:
    other = with_another_store(scene, promoted=promoted)
    path_of(scene, 0).unlink()
    flip(path_of(scene, 1), 12_345)
    found = fsck(scene, FsckOptions(deep=True))
    assert (found.exit_code, found.found) == (FsckExitCode.OK, [])
    assert found.remarks == [f"2 objects of volume vol are intact only in file://{other}"]
    path_of(scene, 2).unlink()
    (other / path_of(scene, 2).relative_to(scene.objects)).unlink()
    found = fsck(scene, FsckOptions(deep=True))
    assert [(one.number, one.paths) for one in found.found] == [("O1", ("/e/x/y/deep",))]


def test_a_second_store_that_is_away_is_trouble_when_it_is_needed(scene: Scene) -> None:
    shutil.rmtree(with_another_store(scene, promoted=True))
    assert fsck(scene, FsckOptions(deep=True)).exit_code == FsckExitCode.OK
    path_of(scene, 0).unlink()
    found = fsck(scene, FsckOptions())
    assert found.exit_code == FsckExitCode.LEFT | FsckExitCode.OPERATIONAL
    assert found.counts == {"O1": 1}
    assert "which has objects that" in found.trouble[0]


@pytest.mark.parametrize(("damaged", "fine"), [("other:f", "vol"), ("d/big", "other")])
def test_errors_of_another_volume_are_a_remark(tmp_path: Path, damaged: str, fine: str) -> None:
    scene = build(tmp_path)
    editor = Editor(scene)
    editor.change(damaged, nlink=7)
    editor.close()
    found = fsck(scene, FsckOptions(volume=fine, repair=True))
    assert (found.exit_code, found.found, found.planned) == (FsckExitCode.OK, [], 0)
    assert any("other volumes have " in remark for remark in found.remarks)
    for name in ("", "other" if fine == "vol" else "vol"):
        assert fsck(scene, FsckOptions(volume=name)).counts["I3"] == 1


def test_a_check_that_resumes_after_an_outage_reads_only_the_rest_and_finds_the_same(
    scene: Scene, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.admin.fsck.object_steps.STEP_SLICES", 1)
    flip(path_of(scene, 0, "d/big"), 12_345)
    path_of(scene, 2).unlink()
    with contextlib.closing(Editor(scene)) as editor:
        editor.drop(keys.orphan(editor.ino["d/gone"]))
    whole, why_bad = fsck(scene, FsckOptions(deep=True)), objects.why_bad
    assert whole.counts.keys() == {"I8", "O1", "O3"}

    def failing_at(path: Path) -> Findings:
        def read(store: object, names: object, key: str, *rest: object) -> str:
            if key.endswith(f"/{path.name}"):
                raise ObjectStoreError("the store is away", transient=True)
            return why_bad(store, names, key, *rest)

        with saved_steps(tmp_path, "fsck", print) as steps, mock.patch.object(objects, "why_bad", read):
            return fsck(scene, FsckOptions(deep=True, saved=steps))

    assert failing_at(path_of(scene, 0)).trouble
    monkeypatch.setattr(objects, "listed", None)
    monkeypatch.setattr("keelfs.core.invariants.State.check", None)
    resumed = failing_at(path_of(scene, 0, "d/big"))
    assert replace(resumed, index=whole.index) == whole  # each start of the node logs a no-op


def test_a_check_that_repeats_its_listing_reads_an_object_that_was_missing_before(scene: Scene, tmp_path: Path) -> None:
    size = path_of(scene, 0).stat().st_size
    path_of(scene, 0).unlink()
    with saved_steps(tmp_path, "fsck", print) as saved:
        with mock.patch("keelfs.admin.fsck.references.followed", lambda _, __, found: found.trouble.append("away") or ()):
            assert fsck(scene, FsckOptions(deep=True, saved=saved)).trouble
        path_of(scene, 0).write_bytes(bytes(size))
        assert fsck(scene, FsckOptions(deep=True, saved=saved)).counts == {"O3": 1}
