"""The controller's process: the CSI socket, and the built-in controllers while this process leads."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from pathlib import Path
from typing import Final

from keelfs.base.log import get_logger
from keelfs.csi.controller.service import Controller
from keelfs.csi.serving import serving, until_stopped
from keelfs.protos import csi_pb2_grpc

_LEASE: Final = "keelfs-controller"

_log = get_logger(__name__)


async def run(path: Path, *, builtin: bool, bind_snapshots: bool, topology: bool, check_s: float) -> None:
    """Until SIGTERM or SIGINT. Raises ClientError."""
    async with contextlib.AsyncExitStack() as stack:
        service = Controller()
        stack.push_async_callback(service.close)
        leading = None
        if builtin:  # only these need the Kubernetes client
            from keelfs.csi.api import Api
            from keelfs.csi.controller.builtin.election import Election
            from keelfs.csi.controller.builtin.wiring import Builtin

            api = Api.connect("controller")
            stack.push_async_callback(api.close)
            leading = Election(api, _LEASE, socket.gethostname()), Builtin(api, service, bind_snapshots, check_s)
        add = csi_pb2_grpc.add_ControllerServicer_to_server
        async with serving(path, lambda server: add(service, server), topology=topology), asyncio.TaskGroup() as tasks:
            _log.info("the controller is ready", socket=str(path))
            task = tasks.create_task(leading[0].lead(leading[1].run) if leading else asyncio.sleep(0))
            await until_stopped()
            task.cancel()
