"""Somebody tries things on a clone of the stopped server's disk, while every feature is in use at the original.

This is not in events.py, because the clone takes over the backups of the stage.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.kit.real.cluster import VOLUME, Cluster
from tests.kit.servers.disk_images import clone_disk
from tests.kit.waiting import wait_for
from tests.pairs.in_use import run_event, use_all
from tests.pairs.place import Stage

pytestmark = pytest.mark.full

_SIZE = 1_234_567


def _delete_everything(clone: Cluster) -> None:
    """Remove all that can be removed, and wait until the clone has deleted what it may."""
    with clone.admin() as client:
        wait_for(lambda: not client.status().sessions, "the original's sessions to expire in the clone")
    top = clone.mount("trial")
    clone.keelfs("compact", clone.url)
    for path in top.iterdir():
        clone.keelfs("file", "remove", path, "--skip-trash", "--wait", check=False)  # snapshots keep some
    (top / "own").write_bytes(os.urandom(_SIZE))
    clone.unmount("trial")
    [own] = clone.objects(f"*_{_SIZE}")
    (clone.mount("trial") / "own").write_bytes(b"")
    wait_for(lambda: not own.exists(), "the clone to delete its own data")
    with clone.admin() as client:
        assert client.volume(VOLUME).slices_pending_deletion
    clone.keelfs("gc", clone.url, "--delete", "--older-than", "0s")
    clone.unmount("trial")
    assert "volume claim" in clone.keelfs("volume", "destroy", clone.url, "--yes", "--force", check=False).stderr


def trial_on_a_clone(stage: Stage) -> list[Path]:
    original, home = stage.cluster, stage.cluster.home / "clone"
    original.server.stop()
    home.mkdir()
    (home / "objects").symlink_to(original.home / "objects")
    with Cluster(home, env=original.env) as clone:
        clone_disk(original.data(), clone.data())
        clone.server.start()
        _delete_everything(clone)
    original.server.start()
    stage.run("volume", "claim", original.url)
    return []


@pytest.mark.timeout(600)
def test_all_features_survive_a_trial_on_a_clone_of_the_servers_disk(home: Path) -> None:
    with Stage(home) as stage:
        stage.start()
        run_event(stage, trial_on_a_clone, use_all(stage))
