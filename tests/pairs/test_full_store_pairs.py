"""The store, which also has the backups, fills up and is emptied while a feature is in use.

This is not in features.py, because it needs a store on a disk of its own.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.kit.real.inode_flags import NODUMP, set_flags
from tests.kit.real.small_disk import MIB, small_disk, write_and_sync
from tests.kit.waiting import wait_for
from tests.pairs import events
from tests.pairs.features import FEATURES, Feature
from tests.pairs.in_use import run_event, use_all
from tests.pairs.place import Stage

pytestmark = pytest.mark.full

_DISK_MIB: Final = 512


@contextlib.contextmanager
def stage_on_small_disk(home: Path, *, takeover: bool = False) -> Iterator[Stage]:
    with small_disk(home / "objects", _DISK_MIB), Stage(home, takeover=takeover) as stage:
        stage.start()
        yield stage
        stage.assert_consistent()
        events.rehearsal(stage)


@contextlib.contextmanager
def full_store(stage: Stage) -> Iterator[None]:
    """Keep the store full within the context. Then remove a file, and require that `gc` makes room for another."""
    disk, folder = stage.cluster.home / "objects", Path(tempfile.mkdtemp(dir=stage.tops[1]))
    set_flags(folder, NODUMP)  # otherwise an automatic backup could keep the file
    before = set(disk.glob(pattern := f"*/chunks/**/*_{4 * MIB}"))
    write_and_sync(folder / "old", os.urandom(12 * MIB))
    blocks = set(disk.glob(pattern)) - before

    def resize(size: int) -> bool:
        return not subprocess.run(["mount", "-o", f"remount,size={size}", disk], check=False).returncode

    def accepts_a_file(top: Path) -> bool:
        try:
            write_and_sync(top / "new", os.urandom(MIB))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            return False
        return True

    try:
        # Uploads and deletions in the background may make either step fail.
        wait_for(lambda: resize(shutil.disk_usage(disk).used) and not accepts_a_file(folder), "the store to be full")
        yield
        stage.run("file", "remove", "--skip-trash", "--wait", folder / "old")
        stage.cluster.keelfs("gc", folder, "--delete", "--ahead-of-backups", check=False)  # the store is still full
        wait_for(lambda: sum(not block.exists() for block in blocks) >= 3, "the file's objects to be deleted")
        wait_for(lambda: accepts_a_file(stage.tops[0] / folder.name), "room for a new file")
    finally:
        assert resize(_DISK_MIB * MIB)


@pytest.fixture(scope="module")
def stage(module_home: Path) -> Iterator[Stage]:
    with stage_on_small_disk(module_home) as running:
        yield running


@pytest.mark.rotating(4)
@pytest.mark.parametrize("feature", FEATURES, ids=lambda feature: feature.__name__)
def test_a_feature_works_before_and_after_the_store_is_full(stage: Stage, feature: Feature) -> None:
    before, after = (stage.place(f"{when}-{feature.__name__}") for when in ("before", "after"))
    with before.held, after.held:
        check = feature(before)
        with full_store(stage):
            before.check()
        check(before)
        before.check()
        check = feature(after)
        after.check()
        check(after)


def test_all_features_survive_crashes_while_the_store_is_full(home: Path) -> None:
    def crashes(stage: Stage) -> list[Path]:
        with full_store(stage):
            for event in (events.killed_worker, events.killed_server, events.killed_mount, events.deep_check):
                event(stage)
        return []

    with stage_on_small_disk(home, takeover=True) as stage:
        run_event(stage, crashes, use_all(stage))
