"""Searches the files of the repository."""

from __future__ import annotations

import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def lines_with(pattern: str, *places: str) -> list[str]:
    """The lines of the repository that match a Perl regular expression, as FILE:LINE:TEXT. `places` are git's pathspecs."""
    command = ["git", "grep", "--no-index", "--exclude-standard", "-InP", pattern, "--", *places]  # an archive has no .git
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode in (0, 1), done.stderr
    return done.stdout.splitlines()
