"""The options of the block cache."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode

SEPARATOR: Final = ":"
_PERCENT: Final = re.compile(r"\s*(?:0|(\d{1,2}(?:\.\d+)?)\s*%)\s*", re.ASCII)


@dataclass(frozen=True, slots=True)
class CacheSettings:
    """The settings of a disk cache.

    `limit_bytes` is divided equally among the directories, and 0 disables the cache. The fraction `free_share` of each disk's
    bytes and inodes stays free. The first directory also holds the backing files for passthrough, and the seed that determines
    which blocks this client owns in a cache group.
    """

    directories: tuple[Path, ...]
    limit_bytes: int
    free_share: float = 0.0
    # Set if another user could have created the directory. Its owner and mode are then checked (disk/private_directory.py).
    is_private: bool = False


def parse_directories(text: str) -> tuple[Path, ...]:
    """Parse a list of cache directories into distinct absolute paths. Raises ClientError."""
    names = text.split(SEPARATOR)
    if not all(names):
        raise ClientError(f"the list of cache directories {text!r} has an empty entry", exit_code=ExitCode.USAGE)
    if any(",/" in name and not os.path.isdir(name) for name in names):
        raise ClientError(f"cache_dir: separate the directories in {text!r} with colons, not commas", exit_code=ExitCode.USAGE)
    return tuple(dict.fromkeys(Path(os.path.expanduser(name)).absolute() for name in names))


def parse_free_share(text: str) -> float:
    """Parse a percentage into a fraction. Raises ClientError."""
    if (match := _PERCENT.fullmatch(text)) is None:
        raise ClientError(f"cache_free: {text!r} is not a percentage; write for example 10% or 0", exit_code=ExitCode.USAGE)
    return float(match[1] or 0) / 100
