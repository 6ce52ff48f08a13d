"""Runs shell scripts."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path


def sh(script: str, cwd: Path, **env: str) -> str:
    """Run a shell script that must succeed; what it printed."""
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script],
        cwd=cwd,
        env={**os.environ, **env},
        capture_output=True,
        encoding="utf-8",
        errors="surrogateescape",
        timeout=280,
    )
    assert done.returncode == 0, f"exit {done.returncode}\n{done.stdout[-2000:]}{done.stderr[-2000:]}"
    return done.stdout
