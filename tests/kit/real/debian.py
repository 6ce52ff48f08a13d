"""Programs from Debian's packages, for tests that need them without installing them."""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path


def run(*command: str | Path, cwd: Path | None = None, stdin: str = "") -> str:
    """The output of a program that must succeed."""
    process = subprocess.run(command, cwd=cwd, input=stdin, capture_output=True, text=True, check=False)
    assert process.returncode == 0, f"{' '.join(map(str, command))} failed:\n{process.stdout}{process.stderr}"
    return process.stdout


def unpack(packages: tuple[str, ...], into: Path) -> None:
    """Unpack the packages, without their dependencies."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if subprocess.run(["apt-get", "download", *packages], cwd=folder, capture_output=True, check=False).returncode:
            # The machine's package lists are missing or old, and only root could update them.
            (folder / "lists/partial").mkdir(parents=True)
            own_lists = ("-o", f"Dir::State::Lists={folder}/lists", "-o", f"Dir::Cache={folder}")
            run("apt-get", *own_lists, "update")
            run("apt-get", *own_lists, "download", *packages, cwd=folder)
        into.mkdir(parents=True, exist_ok=True)
        for package in folder.glob("*.deb"):
            run("dpkg-deb", "--extract", package, into)
