"""Every corruption is reported under its invariant's number and repaired through the log, and intact files stay intact."""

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


def contents_of(scene: Scene, node: StoppedNode) -> dict[str, tuple[int, object]]:
    with node.view(silent) as view:
        return contents(view.txn, scene.objects)


@pytest.fixture(scope="module")
def before(original: Scene) -> dict[str, tuple[int, object]]:
    """The contents of the files on the undamaged node."""
    with contextlib.closing(StoppedNode(original.data)) as node:
        assert (clean := fsck(node, deep=True)).exit_code == FsckExitCode.OK, clean
        assert (clean.objects, clean.strays) == (9, 0)
        return contents_of(original, node)


def require_nothing_lost(
    before: dict[str, tuple[int, object]], after: dict[str, tuple[int, object]], corruption: Corruption
) -> None:
    """Check that each intact file is at its old path, or in lost+found if it lost its name."""
    in_lost_found = [value for path, value in after.items() if path.startswith(LOST)]
    for path, value in before.items():
        if path in corruption.moved:
            assert path not in after
            assert value in in_lost_found, path
        elif path in corruption.lost:
            assert after[path][0] == value[0], path  # the file itself is still there
        else:
            assert after[path] == value, path


def test_at_least_thirty_corruptions_cover_the_invariants_up_to_i32(before: dict[str, tuple[int, object]]) -> None:
    assert len(ALL) >= 30
    # The other invariants need features that this volume lacks; tests/unit/core/test_core_repair.py violates them all.
    assert {corruption.number for corruption in ALL.values()} >= {number for number in invariants.RULES if number <= 32}
    assert {path for corruption in ALL.values() for path in (*corruption.lost, *corruption.moved)} < before.keys()


@pytest.mark.full
@pytest.mark.parametrize("name", ALL)
def test_a_corruption_is_found_and_repaired(scene: Scene, before: dict[str, tuple[int, object]], name: str) -> None:
    corruption = ALL[name]
    edit(scene, corruption)
    with contextlib.closing(StoppedNode(scene.data)) as node:
        dry = fsck(node, repair=True, objects=False)
        assert dry.counts[f"I{corruption.number}"], dry.details
        assert dry.exit_code == FsckExitCode.LEFT
        assert dry.planned
        repaired = fsck(node, repair=True, execute=True, objects=False)
        assert repaired.details == dry.details, "a dry run changes nothing"
        assert repaired.exit_code == FsckExitCode.REPAIRED, repaired
        assert bool(corruption.lost) <= bool(repaired.losses)
    with contextlib.closing(StoppedNode(scene.data)) as node:  # the repair is in the log
        after = fsck(node, objects=False)
        assert (after.exit_code, after.details) == (FsckExitCode.OK, [])
        require_nothing_lost(before, contents_of(scene, node), corruption)


@pytest.mark.budget(full_s=5)
def test_several_corruptions_at_once_are_repaired(
    original: Scene, before: dict[str, tuple[int, object]], tmp_path: Path, budget: Budget
) -> None:
    """A file may be lost only if one of the corruptions alone destroys it. All other files must keep their contents.

    They may end up at another path.
    """
    for seed in budget.seeds():
        scene = original._replace(data=tmp_path / str(seed))
        clone_disk(original.data, scene.data)
        names = random.Random(seed).sample(sorted(ALL), 4)
        edit(scene, *[ALL[name] for name in names])
        with contextlib.closing(StoppedNode(scene.data)) as node:
            repaired = fsck(node, repair=True, execute=True, objects=False)
            assert repaired.exit_code == FsckExitCode.REPAIRED, (names, repaired.left, repaired)
            after = list(contents_of(scene, node).values())
        lost = {path for name in names for path in ALL[name].lost}
        missing = {path for path, value in before.items() if path not in lost and value not in after}
        assert not missing, names
        shutil.rmtree(scene.data)
