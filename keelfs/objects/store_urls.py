"""Converts between a directory and its file:// URL, and checks that a new store's URL means what it seems to."""

from __future__ import annotations

import os
import re
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.text_files import require_utf8


def url_of(directory: str | Path) -> str:
    """Return the URL of an absolute path. Only what `directory_of` would misread is escaped."""
    return "file://" + re.sub(r"[?#\x00-\x1f]|%(?=[0-9A-Fa-f]{2})", lambda match: quote(match[0]), os.fspath(directory))


def directory_of(url: str) -> Path:
    """Return the directory of a file:// URL. Volumes and backups store such URLs, so their meaning must never change."""
    return Path(unquote(urlsplit(url).path))


def require_whole(url: str) -> None:
    """Refuse a URL from a user if a part of its path would be dropped or altered. Raises ClientError."""
    require_utf8(url, "a store")
    if url.lower().startswith("file:"):
        path = url.partition(":")[2].removeprefix("//")
        is_altered = re.search(r"[?#\t\r\n]", path) or unquote(path) != unquote(path, errors="surrogateescape")
        advice = f"for the directory {path}, write {url_of(path)}"
    else:
        is_altered, advice = bool(re.search(r"[#\t\r\n]", url)), "choose a prefix without it"
    if is_altered:
        # A bucket's URL is not shown, because it may hold credentials.
        reason = "the store's URL has a character with a special meaning, such as '#'"
        raise ClientError(f"{reason}; {advice}", exit_code=ExitCode.USAGE)
