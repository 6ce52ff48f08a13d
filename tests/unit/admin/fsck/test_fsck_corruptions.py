"""Every corruption is found under its number and repaired through the log; what was whole before is whole after."""

from __future__ import annotations

import contextlib
import random
import shutil
from pathlib import Path

import pytest

from keelfs.admin.fsck.source import StoppedNode
from keelfs.base.exit_codes import FsckExitCode
from keelfs.core import invariants
from tests.kit.budget import Budget
from tests.kit.servers.checking import edit, fsck, silent
from tests.kit.servers.corruptions import ALL, Corruption
from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.fsck_scene import Scene, contents

LOST = "lost+found/"


def held(scene: Scene, node: StoppedNode) -> dict[str, tuple[int, object]]:
    with node.view(silent) as view:
        return contents(view.txn, scene.objects)


@pytest.fixture(scope="module")
def before(original: Scene) -> dict[str, tuple[int, object]]:
    """What the files of the sound node hold."""
    with contextlib.closing(StoppedNode(original.data)) as node:
        assert (clean := fsck(node, deep=True)).exit_code == FsckExitCode.OK, clean
        assert (clean.objects, clean.strays) == (9, 0)
        return held(original, node)


def require_nothing_lost(before: dict[str, tuple[int, object]], after: dict[str, tuple[int, object]], one: Corruption) -> None:
    """All that was whole is where it was, or in lost+found if it lost its name."""
    found = [value for path, value in after.items() if path.startswith(LOST)]
    for path, value in before.items():
        if path in one.moved:
            assert path not in after
            assert value in found, path
        elif path in one.lost:
            assert after[path][0] == value[0], path  # the file itself is still there
        else:
            assert after[path] == value, path


def test_there_are_more_than_thirty(before: dict[str, tuple[int, object]]) -> None:
    assert len(ALL) >= 30
    # The others need what this volume does not have; tests/unit/core/test_core_repair.py damages every one.
    assert {one.number for one in ALL.values()} >= {number for number in invariants.RULES if number <= 32}
    assert {path for one in ALL.values() for path in (*one.lost, *one.moved)} < before.keys()


@pytest.mark.full
@pytest.mark.parametrize("name", ALL)
def test_a_corruption_is_found_and_repaired(scene: Scene, before: dict[str, tuple[int, object]], name: str) -> None:
    one = ALL[name]
    edit(scene, one)
    with contextlib.closing(StoppedNode(scene.data)) as node:
        dry = fsck(node, repair=True, objects=False)
        assert dry.counts[f"I{one.number}"], dry.found
        assert dry.exit_code == FsckExitCode.LEFT
        assert dry.planned
        repaired = fsck(node, repair=True, execute=True, objects=False)
        assert repaired.found == dry.found, "a dry run changes nothing"
        assert repaired.exit_code == FsckExitCode.REPAIRED, repaired
        assert bool(one.lost) <= bool(repaired.losses)
    with contextlib.closing(StoppedNode(scene.data)) as node:  # the repair is in the log
        after = fsck(node, objects=False)
        assert (after.exit_code, after.found) == (FsckExitCode.OK, [])
        require_nothing_lost(before, held(scene, node), one)


@pytest.mark.budget(full_s=5)
def test_several_corruptions_at_once_are_repaired(
    original: Scene, before: dict[str, tuple[int, object]], tmp_path: Path, budget: Budget
) -> None:
    """What each costs by itself may be gone; everything else is somewhere, with what it held."""
    for seed in budget.seeds():
        scene = original._replace(data=tmp_path / str(seed))
        clone_disk(original.data, scene.data)
        names = random.Random(seed).sample(sorted(ALL), 4)
        edit(scene, *[ALL[name] for name in names])
        with contextlib.closing(StoppedNode(scene.data)) as node:
            repaired = fsck(node, repair=True, execute=True, objects=False)
            assert repaired.exit_code == FsckExitCode.REPAIRED, (names, repaired.left, repaired)
            after = list(held(scene, node).values())
        lost = {path for name in names for path in ALL[name].lost}
        missing = {path for path, value in before.items() if path not in lost and value not in after}
        assert not missing, names
        shutil.rmtree(scene.data)
