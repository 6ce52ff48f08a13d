"""Finds the connection that serves an fsspec path: host[:port]/volume/path, with literal names.

There is one connection per grant. A path does not show where its granted directory begins, so the servers are asked once for
each grant. File system instances with the same options share their connections, because fsspec creates an instance for each
thread and each library.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from keelfs.api.async_volume import AsyncVolume
from keelfs.api.client import Client
from keelfs.api.options import Options
from keelfs.api.runner import on_loop
from keelfs.base.bounded import Recent
from keelfs.client.volume_url import SCHEME

_CHECKED_DIRS_MAX: Final = 1024


class Top(NamedTuple):
    """The top directory of a grant, with its connection. `path` is its fsspec path."""

    path: str
    volume: AsyncVolume
    read_write: bool

    def inner(self, path: str) -> str:
        """Convert an fsspec path to a path in `volume`."""
        return path.removeprefix(self.path) or "/"


class Volumes:
    """The open volumes for one set of options. Safe in threads, on any event loop, and after a fork."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._tops: dict[str, Top] = {}
        self._lookups: dict[tuple[int, str], asyncio.Task[None]] = {}  # by process and host
        self._checked_dirs: Recent[str, bool] = Recent(_CHECKED_DIRS_MAX)  # directories whose grant has been looked up

    @contextlib.asynccontextmanager
    async def at(self, path: str, *, changes: bool = False) -> AsyncIterator[tuple[AsyncVolume, str]]:
        """Yield the volume for a path, and the path within it. An OSError from the `with` block gets URLs as its file names."""
        top = await self.top(path, changes=changes)
        try:
            yield top.volume, top.inner(path)
        except OSError as error:
            raise with_urls(error, top) from None

    async def top(self, path: str, *, changes: bool = False) -> Top:
        """Return the granted directory that covers a path. With `changes`, prefer a writable grant.

        Raises OSError, or ValueError if the path names no volume.
        """
        top = self._cached_top(path)
        return top if top is not None and (top.read_write or not changes) else await self._find(path)

    def _cached_top(self, path: str) -> Top | None:
        while path and path not in self._tops:
            path = path.rpartition("/")[0]
        return self._tops.get(path)

    @on_loop
    async def _find(self, path: str) -> Top:
        key, directory = (os.getpid(), path.partition("/")[0]), path.rpartition("/")[0]
        while (top := self._cached_top(path)) is None or not (top.read_write or self._checked_dirs.get(directory)):
            if (lookup := self._lookups.get(key)) is None or lookup.done():
                self._lookups[key] = asyncio.create_task(self._look_up(path))
                await asyncio.shield(self._lookups[key])
                self._checked_dirs.put(directory, True)
            else:
                # Another call started this lookup, so these errors concern its path and not ours.
                with contextlib.suppress(ValueError, PermissionError, FileNotFoundError):
                    await asyncio.shield(lookup)
        return top

    async def _look_up(self, path: str) -> None:
        host, _, rest = path.partition("/")
        volume = await AsyncVolume.containing(f"{SCHEME}{host}/{quote(os.fsencode(rest))}", **self._options)
        top = f"{host}/{unquote(volume.url.split('/', 3)[3], errors='surrogateescape')}"
        if not f"{path}/".startswith(f"{top}/"):
            raise ValueError(f"{path!r} has a name that cannot be encoded")
        if top not in self._tops:
            self._tops[top] = Top(top, volume, await volume.run(_is_read_write))

    @on_loop
    async def close(self) -> None:
        """Close all volumes; the next call connects again. Raises OSError if data was lost."""
        tops, self._tops, self._checked_dirs = self._tops, {}, Recent(_CHECKED_DIRS_MAX)
        await asyncio.gather(*(top.volume.close() for top in tops.values()))


async def _is_read_write(client: Client) -> bool:
    return client.meta.terms.read_write


def with_urls(error: OSError, top: Top) -> OSError:
    """Replace the volume-relative paths in an error with full URLs, and return the error."""
    for field in ("filename", "filename2"):
        if isinstance(name := getattr(error, field), str) and name.startswith("/"):
            setattr(error, field, f"{SCHEME}{top.path}{name}".rstrip("/"))
    return error


_shared: Final[dict[frozenset[tuple[str, object]], Volumes]] = {}


def volumes_for(options: Options) -> Volumes:
    return _shared.setdefault(frozenset(options.items()), Volumes(options))
