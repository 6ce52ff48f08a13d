"""fsck of a volume that needs several steps, while a client changes it. bench/maintenance.py measures a large one."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest

from bench import filled_volume
from keelfs.admin.fsck.object_steps import STEP_SLICES
from keelfs.core import invariants
from keelfs.metaserver.store.layered import LayeredStore
from tests.kit.real.cluster import VOLUME, Cluster
from tests.system.cluster.steady_writer import SteadyWriter

FILES_EACH = 5000
DIRECTORIES = 2 * STEP_SLICES // FILES_EACH + 1


@pytest.mark.full
def test_a_large_volume_passes_fsck_both_offline_and_during_writes(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start()
        assert cluster.server.stop() == 0
        filled_volume.fill(cluster.data(), VOLUME, DIRECTORIES, FILES_EACH, objects=home / "objects")
        with closing(LayeredStore.open(cluster.data() / "state", create=False)) as store:
            assert invariants.check(store) == []
        cluster.server.start()
        with SteadyWriter(cluster.mount("mnt", "-o", "dirsync") / "work") as writer:
            writer.wait_for_progress(1)
            report = json.loads(cluster.keelfs("fsck", cluster.url, "--json").stdout)
        assert report["clean"], report
        assert report["inodes"] > DIRECTORIES * FILES_EACH
