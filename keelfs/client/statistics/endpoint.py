"""Serves a mount's statistics on a Unix socket. Nothing here waits for the metadata service or the object store.

A client sends one line of JSON, with a Filter (operation_log.py) as a list:

    {"ask": "report"}                                   a serialized MountReport, up to the end of the connection
    {"ask": "recent", "seconds": 10, "filter": [...]}   lines of JSON, each an OperationBatch as a list
    {"ask": "follow", "filter": [...]}                  the same, until the client disconnects
"""

from __future__ import annotations

import asyncio
import json
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, Final

from keelfs.base.local_socket import listening
from keelfs.base.log import get_logger
from keelfs.client.statistics.operation_log import Filter, OperationBatch, OperationLog
from keelfs.client.statistics.reports import Statistics

CLIENTS_MAX: Final = 16
UNSENT_BYTES_MAX: Final = 1 << 20  # while more output than this is unsent, a "follow" client misses requests
_REQUEST_TIMEOUT_S: Final = 10.0

_log = get_logger(__name__)


def serving(path: Path | None, statistics: Statistics) -> AbstractAsyncContextManager[None]:
    """Serve the statistics at `path`, if there is one."""
    clients = asyncio.Semaphore(CLIENTS_MAX)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if clients.locked():
            return
        try:
            async with clients:
                async with asyncio.timeout(_REQUEST_TIMEOUT_S):  # noqa: TID251  # always runs in a task
                    query = json.loads(await reader.readline())
                await _answer(statistics, query, reader, writer)
        except (ValueError, TypeError, LookupError, ArithmeticError, RecursionError, TimeoutError) as error:
            _log.warning("cannot answer a request on the statistics socket", why=repr(error)[:200])

    return listening(path, answer, "`keelfs client profile` and `keelfs client log` cannot reach this mount")


async def _answer(statistics: Statistics, query: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    if query["ask"] == "report":
        writer.write(statistics.report().SerializeToString())
        return
    request_filter = Filter(*query["filter"])
    # Validate the minimum duration `from_s` here. An invalid value would otherwise raise in the FUSE driver, which compares
    # each request's duration with it.
    request_filter = request_filter._replace(from_s=max(0.0, float(request_filter.from_s)))

    async def send(batch: OperationBatch) -> None:
        if writer.is_closing():
            raise ConnectionResetError
        writer.write(json.dumps(batch, separators=(",", ":")).encode() + b"\n")

    async def send_and_wait(batch: OperationBatch) -> None:
        await send(batch)
        await writer.drain()

    def is_ready() -> bool:
        if reader.at_eof() or writer.is_closing():
            raise ConnectionResetError
        return writer.transport.get_write_buffer_size() < UNSENT_BYTES_MAX

    if query["ask"] == "recent":
        await OperationLog(statistics, request_filter, send_and_wait).recent(float(query["seconds"]))
    elif query["ask"] == "follow":
        await OperationLog(statistics, request_filter, send).follow(is_ready)
