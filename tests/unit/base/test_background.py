"""Commands that KeelFS starts in the background."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.full
def test_the_child_of_an_isolated_program_ignores_pythonpath_too(tmp_path: Path) -> None:
    """Regression: packaged programs run with -I, but their children loaded the user's libraries, not the bundled ones."""
    (tmp_path / "typer.py").write_text("raise SystemExit")
    script = "from keelfs.base.background import spawn; spawn(['mount', '--no-such-option'], None)"
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    process = subprocess.run([sys.executable, "-I", "-c", script], env=environment, capture_output=True, text=True, check=False)
    assert "No such option" in process.stderr
