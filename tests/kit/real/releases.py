"""The old and the new release for the upgrade tests.

They are the commit that .ci/last-release names, and this code. While that file is empty, they are this code and a synthetic
next release: a copy with a higher version, and with a new format of the state that one operation needs.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from keelfs import __version__
from keelfs.core.cluster import formats
from tests.kit.needs import require

ROOT: Final = Path(__file__).parents[3]
CHART: Final = "packaging/helm/keelfs"
#: The commit of 0.4.0, which was withdrawn.
WITHDRAWN: Final = "e704912c682f195158d2cd4b42da6d4787346a82"
#: The commit of 0.5.0.
FIRST: Final = "1c87f171ace51461e43ce0f2420aba1b5e4d5495"


class Releases(NamedTuple):
    """Directories with the package and the chart. One of them is ROOT."""

    old: Path
    new: Path

    @property
    def is_synthetic(self) -> bool:
        """Whether the new release is synthetic. If so, its `keelfs snapshot hold` needs the new format."""
        return self.old == ROOT


def releases(directory: Path) -> Releases:
    """Write the release that is not this code into a new directory."""
    directory.mkdir()
    if commit := (ROOT / ".ci/last-release").read_text().strip():
        unpack(commit, directory)
    else:
        _write_next(directory)
    assert _python_output(directory, "import keelfs.metaserver as server; print(server.__file__)").startswith(str(directory))
    return Releases(directory, ROOT) if commit else Releases(ROOT, directory)


def running(release: Path) -> dict[str, str]:
    """Return the environment variables that make Python, and its child processes, run this release."""
    return {"PYTHONPATH": str(release), "PYTHONSAFEPATH": "1"}


def newest_format(release: Path) -> int:
    return int(_python_output(release, "from keelfs.core.cluster import formats; print(formats.NEWEST)"))


def _python_output(release: Path, code: str) -> str:
    return subprocess.check_output([sys.executable, "-c", code], env=os.environ | running(release), text=True)


def unpack(commit: str, directory: Path) -> None:
    """Write a commit into an empty directory."""
    require("history")
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit], capture_output=True, check=False)
    if archive.returncode:
        reason = archive.stderr.decode().strip()
        pytest.fail(f"this checkout lacks the release {commit} ({reason}); get the whole history: git fetch --unshallow")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)


def released_page(page: str) -> str:
    """Return a page of the manual of 0.5.0."""
    require("history")
    return subprocess.check_output(["git", "-C", ROOT, "show", f"{FIRST}:{page}"], text=True)


def _write_next(directory: Path) -> None:
    for part in ("keelfs", CHART):
        shutil.copytree(ROOT / part, directory / part)
    major, minor, *_ = __version__.split(".")
    version, newest = f"{major}.{int(minor) + 1}.0", formats.NEWEST + 1
    for file, pattern, replacement in (
        ("keelfs/__init__.py", r"^__version__ = .*", f'__version__ = "{version}"'),
        (f"{CHART}/Chart.yaml", r"^(version|appVersion): .*", rf"\1: {version}"),
        ("keelfs/core/cluster/formats.py", r"^NEWEST: .*", f"NEWEST: Final = {newest}"),
        ("keelfs/core/entry.py", r'^(@operation\("hold_snapshot",.*)since=0', rf"\1since={newest}"),
    ):
        text, count = re.subn(pattern, replacement, (directory / file).read_text(), flags=re.MULTILINE)
        assert count, f"{file} has no line like {pattern}"
        (directory / file).write_text(text)
