"""Files from Debian's packages and from wheels. Nothing is installed on this machine."""

from __future__ import annotations

import io
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from images.layers import File, Tree

#: Links into /usr in the image, as on a Debian machine.
MERGED: Final = ("bin", "sbin", "lib", "lib64")


class ImageError(Exception):
    """The image cannot be built on this machine."""


def run(*command: str | Path, cwd: Path | None = None) -> bytes:
    """The output of a program. Raises ImageError."""
    try:
        return subprocess.run(command, cwd=cwd, capture_output=True, check=True).stdout
    except FileNotFoundError:
        raise ImageError(f"{command[0]} is missing: build the image on Debian 12") from None
    except subprocess.CalledProcessError as error:
        raise ImageError(f"{' '.join(map(str, command))} failed:\n{error.stderr.decode(errors='replace')}") from None


def merged(path: str) -> str:
    """The name of a file in a tree: `./lib/x` is `usr/lib/x`."""
    name = path.removeprefix(".").lstrip("/")
    return f"usr/{name}" if name.partition("/")[0] in MERGED else name


def debian_files(packages: Sequence[str]) -> Tree:
    """The files of the packages, without their dependencies, and the record of each where scanners look for it."""
    tree: Tree = {}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        _download(packages, folder)
        for package in sorted(folder.glob("*.deb")):
            tree[f"var/lib/dpkg/status.d/{package.name.partition('_')[0]}"] = File(run("dpkg-deb", "--field", package))
            with tarfile.open(fileobj=io.BytesIO(run("dpkg-deb", "--fsys-tarfile", package))) as tar:
                for entry in tar:
                    if entry.issym():
                        tree[merged(entry.name)] = File(mode=0o777, link=entry.linkname)
                    elif content := tar.extractfile(entry):
                        tree[merged(entry.name)] = File(content.read(), entry.mode & 0o755)
    return tree


def _download(packages: Sequence[str], folder: Path) -> None:
    try:
        run("apt-get", "download", *packages, cwd=folder)
    except ImageError:  # the machine's package lists are missing or old, and only root could update them
        (folder / "lists/partial").mkdir(parents=True)
        own_lists = ("-o", f"Dir::State::Lists={folder}/lists", "-o", f"Dir::Cache={folder}")
        run("apt-get", *own_lists, "update")
        run("apt-get", *own_lists, "download", *packages, cwd=folder)


def wheel_files(lock: Path) -> Tree:
    """The files of the Python packages in a lock file, relative to site-packages."""
    with tempfile.TemporaryDirectory() as name:
        options = ("--quiet", "--no-compile", "--no-deps", "--require-hashes")
        run(sys.executable, "-m", "pip", "install", *options, "--target", name, "--requirement", lock)
        return {str(path.relative_to(name)): File(path.read_bytes()) for path in Path(name).rglob("*") if path.is_file()}
