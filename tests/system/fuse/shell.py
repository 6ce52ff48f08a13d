"""Runs shell scripts."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path


def sh(script: str, cwd: Path, **env: str) -> str:
    """Run a shell script, assert that it succeeds, and return its standard output."""
    process = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script],
        cwd=cwd,
        env={**os.environ, **env},
        capture_output=True,
        encoding="utf-8",
        errors="surrogateescape",
        timeout=280,
    )
    assert process.returncode == 0, f"exit {process.returncode}\n{process.stdout[-2000:]}{process.stderr[-2000:]}"
    return process.stdout
