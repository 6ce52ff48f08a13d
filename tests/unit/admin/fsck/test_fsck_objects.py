"""The object checks of fsck.

Every fault is reported with its file, intact blocks in the disk cache repair the store, and store errors are not findings.
"""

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
def test_an_object_fault_is_reported_with_its_file(scene: Scene, name: str, index: int) -> None:
    number, deep, damage = FAULTS[name]
    damage(path_of(scene, index))
    if deep:
        assert fsck(scene, FsckOptions()).exit_code == FsckExitCode.OK, "a listing does not show it"
    findings = fsck(scene, FsckOptions(deep=deep, repair=True, execute=True))
    assert findings.exit_code == FsckExitCode.LEFT
    assert [(finding.number, finding.paths) for finding in findings.details] == [(number, ("/e/x/y/deep",))]
    assert path_of(scene, index).name in findings.details[0].text


@pytest.mark.parametrize("others", [("e/x/y/deep", 1), ("d/big", 0)], ids=["block", "slice"])
def test_swapped_objects_are_detected(scene: Scene, others: tuple[str, int]) -> None:
    """Each object is intact, but holds a different block than its name says."""
    first, second = path_of(scene, 0), path_of(scene, others[1], others[0])
    data = first.read_bytes()
    first.write_bytes(second.read_bytes())
    second.write_bytes(data)
    assert fsck(scene, FsckOptions()).exit_code == FsckExitCode.OK, "a listing does not show it"
    findings = fsck(scene, FsckOptions(deep=True))
    assert findings.counts == {"O3": 2}
    assert "holds block" in findings.details[0].text


def test_the_parts_of_a_deep_check_read_every_object_once(scene: Scene) -> None:
    flip(path_of(scene, 0), 12_345)
    whole, *parts = (fsck(scene, FsckOptions(deep=True, part=part)) for part in (WHOLE, Part(0, 2), Part(1, 2)))
    assert sum(part.read_bytes for part in parts) == whole.read_bytes
    assert all(part.read_bytes for part in parts)
    assert [finding for part in parts for finding in part.details] == whole.details != []


@pytest.mark.full
@pytest.mark.parametrize("forgery", ["other bytes", "a reference"])
def test_a_deep_fsck_reports_an_object_that_does_not_match_its_digest(scene: Scene, tmp_path: Path, forgery: str) -> None:
    paths = [path_of(scene, index) for index in range(3)]
    ids = [ObjectNames("vol").block(str(path.relative_to(scene.objects))) for path in paths]
    digests = [block.prove(path.read_bytes(), block_id).digest for path, block_id in zip(paths, ids, strict=True)]
    with contextlib.closing(Editor(scene)) as editor:
        editor.put(keys.digests(scene.slice["e/x/y/deep"]), bytes([codec.VERSION]) + b"".join(digests))
    assert fsck(scene, FsckOptions(deep=True)).details == []
    if forgery == "a reference":
        paths[1].write_bytes(reference.encode(reference.Reference("bucket", "key", "etag", ""), ids[1]))
    else:
        paths[1].write_bytes(bytes(block.encode(bytes(BLOCK), ids[1])))
        # A forged copy cannot repair it.
        shutil.copytree(scene.objects / "vol", cache_of(scene, tmp_path / "cache") / "vol")
    with mock.patch("keelfs.admin.fsck.references.check_references", return_value=()):  # the volume has no such source
        findings = fsck(scene, FsckOptions(deep=True, cache=tmp_path / "cache", repair=True, execute=True))
    assert (findings.exit_code, [(finding.number, finding.paths) for finding in findings.details]) == (
        FsckExitCode.LEFT,
        [("O6", ("/e/x/y/deep",))],
    )
    assert paths[1].name in findings.details[0].text


def test_every_object_is_reported_when_all_are_missing(scene: Scene) -> None:
    shutil.rmtree(scene.objects / "vol")
    findings = fsck(scene, FsckOptions())
    assert findings.counts == {"O1": 9}


def test_an_unreachable_store_is_an_operational_error_and_not_a_finding(scene: Scene) -> None:
    shutil.rmtree(scene.objects)
    scene.objects.write_text("no directory")
    findings = fsck(scene, FsckOptions(deep=True))
    assert (findings.exit_code, findings.details) == (FsckExitCode.OPERATIONAL, [])
    assert "could not be checked" in findings.trouble[0]


def test_transient_store_errors_are_retried() -> None:
    class FlakyStore:
        failures = 2

        def get(self, key: str) -> bytes:
            if self.failures:
                self.failures -= 1
                raise ObjectStoreError("busy", transient=True)
            return bytes(block.encode(b"x", names.block(key)))

    names = ObjectNames("v")
    assert objects.why_bad(FlakyStore(), names, object_key("v", 1, 0, 1)) == ""  # type: ignore[arg-type]


def test_only_the_objects_of_the_selected_volume_are_checked(scene: Scene) -> None:
    path_of(scene, 0).unlink()
    assert fsck(scene, FsckOptions(volume="other")).exit_code == FsckExitCode.OK
    assert fsck(scene, FsckOptions(volume="vol")).exit_code == FsckExitCode.LEFT


def cache_of(scene: Scene, cache: Path) -> Path:
    """Return the directory in which a mount would cache the first volume."""
    with contextlib.closing(StoppedNode(scene.data)) as node, node.view(silent) as view:
        volume = codec.decode_volume(1, view.txn.get(keys.volume(1)) or b"")
    return cached_blocks.directory(cache, VolumeSettings.parse(volume.settings_json), volume.id)


def test_an_intact_cached_block_repairs_the_store(scene: Scene, tmp_path: Path) -> None:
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
    findings = fsck(scene, FsckOptions(cache=tmp_path / "cache"))
    assert (findings.exit_code, findings.counts) == (FsckExitCode.LEFT, {"O4": 1})
    repaired = fsck(scene, FsckOptions(cache=tmp_path / "cache", repair=True, execute=True))
    assert (repaired.exit_code, bad.exists()) == (FsckExitCode.REPAIRED, False)


def test_objects_deleted_after_the_state_was_copied_are_not_reported(scene: Scene) -> None:
    class Busy(StoppedNode):
        def still_in_use(self, slices: set[int], progress: object) -> set[int]:
            assert slices == {scene.slice["e/x/y/deep"]}
            return set()

    path_of(scene, 0).unlink()
    with contextlib.closing(Busy(scene.data)) as node:
        assert run(node, FsckOptions(deep=True), silent, lambda text: None).exit_code == FsckExitCode.OK


def with_another_store(scene: Scene, *, promoted: bool) -> Path:
    """Copy the volume's objects to a second store, and return its path.

    The scene's store becomes a mirror's own. The second is the store of the mirror's source or, if `promoted`, the store that
    the volume had before the promotion.
    """
    other = scene.data.parent / "other"
    shutil.copytree(scene.objects, other)
    editor = Editor(scene)
    volume = codec.decode_volume(1, editor.get(keys.volume(1)))
    settings = json.loads(volume.settings_json)
    if promoted:
        settings["far_store"] = f"file://{other}"
    else:
        own_store = mirror.MirrorStoreRecord(settings["store"], 1, 1, only=(f"vol/{scene.ino['e']}",))
        editor.put(keys.MIRROR, mirror.encode(mirror.Mirror(1, bytes(16), 1, "id", "host:1", store=own_store)))
        settings["store"] = f"file://{other}"
    editor.put(keys.volume(1), codec.encode_volume(volume._replace(settings_json=json.dumps(settings))))
    editor.close()
    return other


@pytest.mark.parametrize("promoted", [True, False])
def test_objects_intact_only_in_the_second_store_are_not_findings(scene: Scene, promoted: bool) -> None:
    other = with_another_store(scene, promoted=promoted)
    path_of(scene, 0).unlink()
    flip(path_of(scene, 1), 12_345)
    findings = fsck(scene, FsckOptions(deep=True))
    assert (findings.exit_code, findings.details) == (FsckExitCode.OK, [])
    assert findings.remarks == [f"2 objects of volume vol are intact only in file://{other}"]
    path_of(scene, 2).unlink()
    (other / path_of(scene, 2).relative_to(scene.objects)).unlink()
    findings = fsck(scene, FsckOptions(deep=True))
    assert [(finding.number, finding.paths) for finding in findings.details] == [("O1", ("/e/x/y/deep",))]


def test_an_unreachable_second_store_is_an_error_only_when_it_is_needed(scene: Scene) -> None:
    shutil.rmtree(with_another_store(scene, promoted=True))
    assert fsck(scene, FsckOptions(deep=True)).exit_code == FsckExitCode.OK
    path_of(scene, 0).unlink()
    findings = fsck(scene, FsckOptions())
    assert findings.exit_code == FsckExitCode.LEFT | FsckExitCode.OPERATIONAL
    assert findings.counts == {"O1": 1}
    assert "which has objects that" in findings.trouble[0]


@pytest.mark.parametrize(("damaged", "fine"), [("other:f", "vol"), ("d/big", "other")])
def test_fsck_of_one_volume_mentions_errors_in_other_volumes_without_failing(tmp_path: Path, damaged: str, fine: str) -> None:
    scene = build(tmp_path)
    editor = Editor(scene)
    editor.change(damaged, nlink=7)
    editor.close()
    findings = fsck(scene, FsckOptions(volume=fine, repair=True))
    assert (findings.exit_code, findings.details, findings.planned) == (FsckExitCode.OK, [], 0)
    assert any("other volumes have " in remark for remark in findings.remarks)
    for name in ("", "other" if fine == "vol" else "vol"):
        assert fsck(scene, FsckOptions(volume=name)).counts["I3"] == 1


def test_a_resumed_check_skips_finished_steps_and_has_the_same_findings(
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
    monkeypatch.setattr(objects, "check_listing", None)
    monkeypatch.setattr("keelfs.core.invariants.State.check", None)
    resumed = failing_at(path_of(scene, 0, "d/big"))
    assert replace(resumed, index=whole.index) == whole  # each start of the node logs a no-op


def test_a_resumed_check_reads_a_missing_object_that_has_reappeared(scene: Scene, tmp_path: Path) -> None:
    size = path_of(scene, 0).stat().st_size
    path_of(scene, 0).unlink()
    with saved_steps(tmp_path, "fsck", print) as saved:
        with mock.patch(
            "keelfs.admin.fsck.references.check_references", lambda _, __, findings: findings.trouble.append("away") or ()
        ):
            assert fsck(scene, FsckOptions(deep=True, saved=saved)).trouble
        path_of(scene, 0).write_bytes(bytes(size))
        assert fsck(scene, FsckOptions(deep=True, saved=saved)).counts == {"O3": 1}
