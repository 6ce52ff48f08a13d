"""Reports over a Unix socket whether all written data has been stored. `keelfs umount` waits for that.

It cannot wait for the mount's process to exit, which does not happen while another mount namespace has a copy of the mount. A
connection flushes all data that is dirty at that moment, and receives a line of JSON every second until that is done:

    {"files": 2, "bytes": 1048576, "connected": true, "done": false, "failed": 0, "lost": false}

`files` and `bytes` are still dirty, and `connected` tells whether the metadata service answers. The last line has `done` and
the number of files that `failed`; other files that it counts were written later. `lost`: changes were set aside or lost.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from keelfs.base.errors import FsError
from keelfs.base.local_socket import listening

if TYPE_CHECKING:
    from keelfs.client.data.data_path import StoreDataPath
    from keelfs.client.session.meta_api import MetaApi

INTERVAL_S: Final = 1.0


def listing_of(socket: Path) -> Path:
    """The file beside the socket in which the mount lists what it has set aside."""
    return socket.with_suffix(".aside")


async def _store(data: StoreDataPath, meta: MetaApi) -> tuple[int, bool]:
    """Wait until all changes so far are durable. Returns the number of files that failed, and whether changes are lost."""
    failed = await data.store()
    try:
        if (settled := meta.settled()) is not None:
            await settled
    except FsError:
        return failed, True
    return failed, False


def storing_status(path: Path | None, data: StoreDataPath, meta: MetaApi) -> AbstractAsyncContextManager[None]:
    """Serve the status at `path`, if there is one."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        storing = asyncio.ensure_future(_store(data, meta))
        done = False
        while not done:
            done = bool((await asyncio.wait({storing}, timeout=INTERVAL_S))[0])
            files, size = data.unsaved()
            failed, lost = storing.result() if done else (0, False)
            line = {"files": files, "bytes": size, "connected": meta.connected, "done": done, "failed": failed, "lost": lost}
            writer.write(json.dumps(line).encode() + b"\n")
            await writer.drain()

    return listening(path, answer, "`keelfs umount` cannot see what is stored")
