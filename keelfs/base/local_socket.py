"""A Unix socket on which a mount answers the commands of its own user, and of root."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks

_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred: pid, uid, gid

log = get_logger(__name__)


@contextlib.asynccontextmanager
async def listening(
    path: Path | None, answer: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]], otherwise: str
) -> AsyncIterator[None]:
    """Listen on `path` during the block. Run `answer` for each connection, and then close the connection.

    A failure to listen is only logged, with `otherwise` describing the feature that is then unavailable.
    """
    if path is None:
        yield
        return
    tasks = BackgroundTasks()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            # Check the peer's user. The socket's mode is not enough, because it depends on the umask until the chmod below.
            peer = writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
            if _CREDENTIALS.unpack(peer)[1] in (0, os.geteuid()):
                await answer(reader, writer)

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.start(serve(reader, writer))

    try:
        server = await asyncio.start_unix_server(accept, path)
        os.chmod(path, 0o600)
    except OSError as error:
        log.warning(f"no socket: {otherwise}", socket=str(path), why=str(error))
        yield
        return
    inode = os.stat(path).st_ino
    try:
        yield
    finally:
        server.close()
        with contextlib.suppress(OSError):
            if os.stat(path).st_ino == inode:  # otherwise a newer mount has replaced the socket
                os.unlink(path)
        tasks.cancel()
