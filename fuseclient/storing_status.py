"""Reports over a Unix socket whether all written data has been stored. `keelfs umount` waits for that.

It cannot wait for the mount's process to exit, which does not happen while another mount namespace has a copy of the mount. A
connection flushes all data that is dirty at that moment, and receives a line of JSON every second until that is done:

    {"files": 2, "bytes": 1048576, "connected": true, "done": false, "failed": 0, "lost": false}

`files` and `bytes` are still dirty, and `connected` tells whether the metadata service answers. The last line has `done` and
the number of files that `failed`; other files that it counts were written later. `lost`: changes under a lease are lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from typing import TYPE_CHECKING, Final

import structlog

from fuseclient.errors import FsError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from fuseclient.data.data_path import StoreDataPath
    from fuseclient.session.meta_api import MetaApi

INTERVAL_S: Final = 1.0

log = structlog.get_logger(__name__)


async def _store(data: StoreDataPath, meta: MetaApi) -> tuple[int, bool]:
    """Wait until all changes so far are durable. Returns the number of files that failed, and whether changes are lost."""
    failed = await data.store()
    try:
        if (settled := meta.settled()) is not None:
            await settled
    except FsError:
        return failed, True
    return failed, False


@contextlib.asynccontextmanager
async def storing_status(path: Path | None, data: StoreDataPath, meta: MetaApi) -> AsyncIterator[None]:
    """Serve the status at `path`, in a directory that other users cannot access. The mount also works without the socket."""
    if path is None:
        yield
        return

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        storing = asyncio.ensure_future(_store(data, meta))
        with contextlib.suppress(ConnectionError):
            done = False
            while not done:
                done = bool((await asyncio.wait({storing}, timeout=INTERVAL_S))[0])
                files, size = data.unsaved()
                failed, lost = storing.result() if done else (0, False)
                line = {
                    "files": files,
                    "bytes": size,
                    "connected": meta.connected,
                    "done": done,
                    "failed": failed,
                    "lost": lost,
                }
                writer.write(json.dumps(line).encode() + b"\n")
                await writer.drain()
        writer.close()

    try:
        server = await asyncio.start_unix_server(answer, path)
        os.chmod(path, 0o600)
    except OSError as error:
        log.warning("no status socket: `keelfs umount` cannot see what is stored", socket=str(path), why=str(error))
        yield
        return
    inode = os.stat(path).st_ino
    try:
        yield
    finally:
        server.close()
        with contextlib.suppress(OSError):
            if os.stat(path).st_ino == inode:  # otherwise it belongs to the next mount
                os.unlink(path)
