"""The commands of docs/guides/from-juicefs.md, with a directory that has JuiceFS's control files."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.kit.examples.blocks import ROOT


@pytest.mark.full
def test_the_juicefs_migration_guide_skips_control_files_and_keeps_holes(here: Path, tmp_path: Path) -> None:
    guide = (ROOT / "docs/guides/from-juicefs.md").read_text()
    first, last = (line for line in guide.splitlines() if line.startswith("rsync "))
    script = f"""
        ln -s {here} mnt; mkdir -p jfs/.trash jfs/home; touch jfs/{{.accesslog,.config,.jfs.stats,home/.config,removed}}
        truncate -s 8M jfs/home/sparse; {first}; rm jfs/removed; {last}; sync mnt
    """
    subprocess.run(["bash", "-ec", script], cwd=tmp_path, check=True)
    assert os.listdir(here) == ["home"]
    assert sorted(os.listdir(here / "home")) == [".config", "sparse"]
    assert (here / "home/sparse").stat().st_blocks <= 8
