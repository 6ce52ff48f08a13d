"""Mixed changes of names in quick succession, which a mount with a lease sends as runs.

No directory is renamed, because that would end the lease.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from tests.kit.real.file_calls import KEEP_SIZE, fallocate
from tests.kit.syscalls import copy_file_range

PREALLOCATED_BYTES: Final = 5000  # less than some files have, and more than others
_COPIED_NAMES: Final = ("renamed", "unpacked", "copied")


def fill(directory: Path, data: bytes) -> None:
    """Make a new directory and its contents. Nothing is removed, so nothing enters the trash."""
    directory.mkdir()
    _make_below(directory, data)
    _write(directory / "new", data)
    (directory / "new").rename(directory / "file")


def churn(directory: Path, data: bytes) -> None:
    """Replace everything that `fill` or an earlier `churn` has created."""
    (old := directory / "old").mkdir()
    for name in ("small", "link", "empty"):
        (directory / "below" / name).rename(old / name)
    (directory / "below").rmdir()
    _make_below(directory, data)
    _write(old / "passing", data[::-1])
    for name in ("small", "link", "passing", "empty"):
        (old / name).unlink()
    old.rmdir()
    _write(old, data)
    old.rename(directory / "file")


def require_result(directory: Path, data: bytes) -> None:
    """Assert that the directory contains exactly what `fill` or `churn` creates from `data`."""
    below = directory / "below"
    assert (sorted(os.listdir(directory)), sorted(os.listdir(below))) == (["below", "file"], ["empty", "link", "small"])
    assert [path.read_bytes() for path in (directory / "file", below / "link", below / "empty")] == [data, data[:100], b""]
    assert (below / "small").stat().st_mode & 0o777 == 0o640


def make_tree(top: Path, directories: int) -> None:
    """Make small directories, of which none has enough files to earn a lease by itself."""
    for number in range(directories):
        (top / str(number)).mkdir(parents=True)
        for name in _COPIED_NAMES:
            (top / str(number) / name).write_bytes(b"old")


def copy_over(top: Path, data: bytes) -> None:
    """Replace the files of `make_tree` as rclone, tar and uv do. Each file of uv is a copy of the one before it."""
    for directory in sorted(top.iterdir()):
        renamed, unpacked, copied = (directory / name for name in _COPIED_NAMES)
        _write(temporary := directory / "partial", data)
        temporary.rename(renamed)
        unpacked.unlink()
        _write(unpacked, data)
        with unpacked.open("rb") as source, temporary.open("xb") as target:
            assert copy_file_range(source.fileno(), target.fileno(), len(data)) == len(data)
        temporary.rename(copied)


def require_copy(top: Path, data: bytes) -> None:
    """Assert that the tree has exactly what `copy_over` creates from `data`."""
    for directory in top.iterdir():
        assert {path.name: path.read_bytes() for path in directory.iterdir()} == dict.fromkeys(_COPIED_NAMES, data)


def _make_below(directory: Path, data: bytes) -> None:
    (new_directory := directory / "below").mkdir()
    _write(new_directory / "small", data[:100])
    (new_directory / "small").chmod(0o640)
    (new_directory / "link").symlink_to("small")
    _write(new_directory / "empty", b"")


def _write(path: Path, data: bytes) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
    try:
        fallocate(fd, KEEP_SIZE, 0, PREALLOCATED_BYTES)
        assert os.write(fd, data) == len(data)
    finally:
        os.close(fd)
