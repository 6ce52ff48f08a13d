"""`python -m tests.kubernetes.stand_ins ROLE [FLAG...]`"""

from __future__ import annotations

import asyncio
import importlib
import sys
from argparse import Namespace

from keelfs.base.log import configure_logs
from keelfs.csi.serving import until_stopped
from tests.kubernetes.stand_ins import flags


async def _answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer a probe or a metrics request on --http-endpoint."""
    request = await reader.read(65536)
    status = b"200 OK" if request.startswith((b"GET /healthz", b"GET /metrics")) else b"404 Not Found"
    writer.write(b"HTTP/1.0 %b\r\nContent-Length: 0\r\n\r\n" % status)
    writer.close()


async def main(role: str, args: Namespace) -> None:
    if args.http_endpoint:
        host, _, port = args.http_endpoint.rpartition(":")
        await asyncio.start_server(_answer, host, int(port))
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(importlib.import_module(f"{__package__}.{role}").run(args))
        await until_stopped()
        task.cancel()


if __name__ == "__main__":
    configure_logs("info", "console")
    asyncio.run(main(sys.argv[1], flags.parse(sys.argv[1], sys.argv[2:])))
