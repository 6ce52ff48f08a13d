"""The controller's process: the CSI socket for the standard sidecars, and the checks of the claims' health."""

from __future__ import annotations

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from keelfs.base.log import get_logger
from keelfs.csi.api import Api
from keelfs.csi.controller import health
from keelfs.csi.controller.service import Controller
from keelfs.csi.serving import serving, until_stopped
from keelfs.protos import csi_pb2_grpc

#: The threads only wait for servers and stores. With the small default pool, a few slow deletions would block all other calls.
_THREADS: Final = 256

_log = get_logger(__name__)


async def run(path: Path, *, topology: bool, check_s: float, metrics: str) -> None:
    """Serve until SIGTERM or SIGINT. Raises ClientError.

    `check_s` is the interval between health checks of the claims; 0 disables them.
    """
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_THREADS))
    async with contextlib.AsyncExitStack() as stack:
        service, add = Controller(), csi_pb2_grpc.add_ControllerServicer_to_server
        stack.push_async_callback(service.close)
        await stack.enter_async_context(serving(path, lambda server: add(service, server), topology=topology, metrics=metrics))
        if check_s:
            api = Api.connect("controller")
            stack.push_async_callback(api.close)
            tasks = await stack.enter_async_context(asyncio.TaskGroup())
            stack.callback(tasks.create_task(health.check_every(api, max(check_s, 1.0))).cancel)
        _log.info("the controller is ready", socket=str(path))
        await until_stopped()
