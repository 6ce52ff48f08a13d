"""A metadata server in a process of its own, which a test kills and starts again."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from pathlib import Path

import grpc.aio

from keelfs.admin.node.free_ports import free_port_pair
from keelfs.protos import admin_pb2, admin_pb2_grpc


class Server:
    """A server that can be killed and restarted with the same data directory and ports."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self._process: asyncio.subprocess.Process | None = None
        self.listen = f"127.0.0.1:{free_port_pair()}"
        self.admin = f"127.0.0.1:{free_port_pair()}"

    async def start(self) -> None:
        read, write = os.pipe()
        self._process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "keelfs.metaserver",
            *("--data", str(self._data), "--listen", self.listen, "--admin", self.admin, "--ready-fd", str(write)),
            pass_fds=[write],
            stderr=asyncio.subprocess.DEVNULL,
        )
        os.close(write)
        with os.fdopen(read) as pipe:
            line = await asyncio.wait_for(asyncio.to_thread(pipe.readline), 30)
        assert line.startswith("ready "), "the server did not start"
        _, self.listen, self.admin = line.split()

    async def kill(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(signal.SIGKILL)
            await process.wait()

    async def make_volume(self, name: str) -> None:
        async with grpc.aio.insecure_channel(self.admin) as channel:
            request = admin_pb2.CreateVolumeRequest(name=name, settings_json='{"store": "file:///nowhere"}', mode=0o755)
            await admin_pb2_grpc.AdminStub(channel).CreateVolume(request)
