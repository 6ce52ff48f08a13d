"""packaging/build-image, with a stand-in for buildah. tests/kubernetes/test_image.py has the real builds."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_a_build_tells_buildah_to_remove_all_its_containers(tmp_path: Path) -> None:
    (buildah := tmp_path / "buildah").write_text('#!/bin/sh\necho "$@"\n')
    buildah.chmod(0o755)
    words = subprocess.check_output(
        [ROOT / "packaging/build-image"], env={"PATH": f"{tmp_path}:{os.environ['PATH']}"}, text=True
    )
    assert {"build", "--layers", "--force-rm"} <= set(words.split())
