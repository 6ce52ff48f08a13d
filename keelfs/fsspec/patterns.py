"""Expands patterns as fsspec does, except that a name that exists is never a pattern.

The longest beginning of a path that exists is taken literally. So `run[1]` is that directory if there is one, and `run[1]/*`
are its files. Paths have no protocol and no trailing slash.
"""

from __future__ import annotations

import asyncio
import os
import posixpath
import re
from collections.abc import Awaitable, Callable
from functools import partial
from glob import escape, has_magic
from typing import Any, Final, NamedTuple

from fsspec.implementations.local import LocalFileSystem, make_path_posix
from fsspec.utils import glob_translate, other_paths, stringify_path


class GlobSource(NamedTuple):
    """A file system, as far as patterns need it. `find` is fsspec's. `plain` turns a program's paths into those used here."""

    lexists: Callable[[str], Awaitable[bool]]
    isdir: Callable[[str], Awaitable[bool]]
    find: Callable[..., Awaitable[Any]]
    plain: Callable[[Any], Any]


def _local_path(path: Any) -> Any:
    return list(map(_local_path, path)) if isinstance(path, list) else posixpath.normpath(make_path_posix(path))


LOCAL: Final = GlobSource(
    lambda path: asyncio.to_thread(os.path.lexists, path),
    lambda path: asyncio.to_thread(os.path.isdir, path),
    partial(asyncio.to_thread, LocalFileSystem().find),
    _local_path,
)


async def split(names: GlobSource, path: str) -> tuple[str, str]:
    """The literal beginning of a path, and the pattern below it; "" if there is none."""
    parts = path.split("/")
    for at, part in enumerate(parts):
        is_host = not at  # an IPv6 address has brackets
        if has_magic(part) and not is_host and not await names.lexists("/".join(parts[: at + 1])):
            return "/".join(parts[:at]) or "/", "/".join(parts[at:])
    return path, ""


async def matches(
    names: GlobSource, top: str, pattern: str, maxdepth: int | None, *, withdirs: bool = True, **options: Any
) -> dict[str, Any]:
    """The paths below `top` that match, with their details. `maxdepth` limits `**`. A trailing slash selects directories."""
    before, stars, _ = pattern.partition("**")
    depth = pattern.rstrip("/").count("/") + 1 if not stars else maxdepth and before.count("/") + maxdepth
    whole = posixpath.join(escape(top), pattern)
    wanted, slash = re.compile(glob_translate(whole)), "/" if whole.endswith(("/", "/**")) else ""
    found = await names.find(top, depth, withdirs, detail=True, **options)
    return {path: info for path, info in sorted(found.items()) if wanted.match(path + slash * (info["type"] == "directory"))}


async def expand(names: GlobSource, paths: list[str], recursive: bool, maxdepth: int | None) -> list[str]:
    """Expand patterns and trees into sorted paths. Raises FileNotFoundError if there is nothing."""
    if maxdepth is not None and maxdepth < 1:
        raise ValueError("maxdepth must be at least 1")
    found: set[str] = set()
    for path in paths:
        top, pattern = await split(names, path)
        if pattern:
            matched = await matches(names, top, pattern, maxdepth)
            found.update(matched)
            tops, depth = [one for one, info in matched.items() if info["type"] != "file"], maxdepth and maxdepth - 1
        else:
            tops, depth = [path] if not recursive or await names.lexists(path) else [], maxdepth
            found.update(tops)
        for one in tops if recursive and depth != 0 else ():
            found.update(await names.find(one, depth, withdirs=True))
    if not found:
        raise FileNotFoundError(paths)
    return sorted(found)


async def pairs(
    origin: GlobSource, source: Any, place: GlobSource, target: Any, recursive: bool, maxdepth: int | None
) -> tuple[Any, Any]:
    """The arguments for fsspec's copy, get or put. If the source may be a pattern: two lists, which it takes literally."""
    is_one = isinstance(source, (str, os.PathLike))
    given = [stringify_path(one) for one in ([source] if is_one else source)]
    if (not is_one and isinstance(target, list)) or not any(map(has_magic, given)):
        return source, target
    sources = await expand(origin, origin.plain(given), recursive, maxdepth)
    if not is_one:
        return sources, other_paths(sources, place.plain(target), flatten=True)
    if not recursive or maxdepth is not None:
        sources = [one for one in sources if not await origin.isdir(one)]
    if (await split(origin, origin.plain(given[0])))[1]:
        keeps_name = len(sources) == 1
    elif given[0].endswith("/") or isinstance(target, list):
        keeps_name = False
    else:
        keeps_name = stringify_path(target).endswith("/") or await place.isdir(place.plain(target))
    return sources, other_paths(sources, place.plain(target), exists=keeps_name) if sources else []
