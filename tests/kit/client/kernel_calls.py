"""Calls a FileSystem as the kernel does."""

from __future__ import annotations

import os

import pytest

from keelfs.base.errors import FsError
from keelfs.client.filesystem import FileSystem
from keelfs.core.listing_position import ListingPosition
from tests.kit.client.local_mount import USER


async def answer(value):
    """Return the result of a call that may have answered synchronously or with an awaitable."""
    return await value if hasattr(value, "__await__") else value


async def refusal(call: object) -> int:
    """Return the errno of a call that must fail. Pass an awaitable, or a function if the call may fail synchronously."""
    with pytest.raises(FsError) as raised:
        await answer(call() if callable(call) else call)
    return raised.value.errno


async def lookup(fs: FileSystem, parent: int, name: bytes):
    return await answer(fs.names.lookup(parent, name, USER))


def at_once(value):
    """Assert that a call was answered synchronously, and return its result."""
    assert not hasattr(value, "__await__"), "had to ask"
    return value


async def make(fs: FileSystem, parent: int, name: bytes) -> int:
    """Create and close an empty file, and return its inode number."""
    attr, opened = await fs.io.create(parent, name, 0o644, 0o022, os.O_WRONLY | os.O_CREAT, USER)
    assert fs.locks.flush(attr.ino, opened.fh, 0) is None
    fs.locks.release(attr.ino, opened.fh)
    return attr.ino


async def write(fs: FileSystem, ino: int, fh: int, offset: int, text: bytes, kill: bool = False) -> int:
    return await answer(fs.io.write(ino, fh, offset, memoryview(text), kill))


async def read(fs: FileSystem, ino: int, fh: int, offset: int = 0, size: int = 1 << 20) -> bytes:
    return b"".join(await answer(fs.io.read(ino, fh, offset, size)))


async def close(fs: FileSystem, ino: int, fh: int) -> None:
    await answer(fs.locks.flush(ino, fh, 0))
    fs.locks.release(ino, fh)
    await fs.cache.settled()


async def walk(fs: FileSystem, ino: int, *, take: int = 25, plus: bool = True, between=None) -> list:
    """Read a directory as the kernel does: the driver takes `take` entries of each answer."""
    fh = fs.listings.opendir(ino, USER).fh
    entries: list = []
    cookie = 0
    while True:
        page = list(await answer(fs.listings.readdir(ino, fh, cookie, plus=plus)))[:take]
        if not page:
            break
        entries += page
        cookie = page[-1].cookie
        if between is not None:
            await between(page)
    fs.listings.releasedir(ino, fh)
    return entries


def position(after: int, last: int = 1_000_000) -> int:
    """The cookie with which readdir continues after the entry that has the cookie `after` in the state."""
    return ListingPosition(after, last).encode()


def cookies(items: list) -> list[int]:
    """The cookies that listed entries have in the state."""
    return [ListingPosition.decode(item.cookie).after for item in items]


def names(items: list) -> list[bytes]:
    return [item.name for item in items]
