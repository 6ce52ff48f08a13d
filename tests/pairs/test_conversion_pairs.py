"""All features on a volume that a program from before 0.4.0 has created, after `keelfs cluster convert`."""

from __future__ import annotations

from contextlib import chdir
from pathlib import Path

import pytest

from tests.formats.old_programs import WITH_ARCHIVE, OldProgram
from tests.kit.real.cluster import VOLUME
from tests.kit.real.releases import unpack
from tests.pairs.events import backup_and_restore, combined, deep_check, garbage_collection, mirror
from tests.pairs.in_use import run_event, use_all
from tests.pairs.place import Stage


@pytest.mark.full
@pytest.mark.timeout(600)
def test_all_features_work_on_a_converted_volume(home: Path) -> None:
    (program := home / "program").mkdir()
    unpack(WITH_ARCHIVE, program)
    old = OldProgram(str(program))
    with Stage(home) as stage:
        cluster = stage.cluster
        with chdir(home):
            server = old.serve("old")
        try:
            old("format", f"keel://{old.address}/{VOLUME}", "--store", cluster.store, "--trash-days", 1)
        finally:
            server.terminate()
            server.wait()
        stage.run("cluster", "convert", home / "old", "--data", cluster.data())
        cluster.server.start()
        stage.run("volume", "claim", cluster.url)
        stage.run("backup", "setup", cluster.address, "--store", cluster.store)
        stage.run("cluster", "finalize", cluster.address)
        for name in ("one", "two"):
            cluster.mount(name)
        run_event(stage, combined(garbage_collection, deep_check, backup_and_restore, mirror), use_all(stage))
