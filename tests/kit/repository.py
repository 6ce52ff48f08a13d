"""Searches the files of the repository."""

from __future__ import annotations

import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def lines_with(pattern: str, *pathspecs: str) -> list[str]:
    """Return the lines of the repository that match a Perl regular expression, as FILE:LINE:TEXT."""
    command = ["git", "grep", "--no-index", "--exclude-standard", "-InP", pattern, "--", *pathspecs]  # an archive has no .git
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert process.returncode in (0, 1), process.stderr
    return process.stdout.splitlines()
