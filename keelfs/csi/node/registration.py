"""Registers the CSI node plugin with its kubelet, as the standard node-driver-registrar would."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

from keelfs.base.log import get_logger
from keelfs.csi.names import DRIVER
from keelfs.csi.serving import serving
from keelfs.protos import registration_pb2 as pb
from keelfs.protos import registration_pb2_grpc

_log = get_logger(__name__)


class _Registration(registration_pb2_grpc.RegistrationServicer):
    def __init__(self, endpoint: Path, refused: asyncio.Event) -> None:
        self._endpoint = endpoint
        self._refused = refused

    async def GetInfo(self, request: pb.InfoRequest, context: object) -> pb.PluginInfo:
        return pb.PluginInfo(type="CSIPlugin", name=DRIVER, endpoint=str(self._endpoint), supported_versions=["1.0.0"])

    async def NotifyRegistrationStatus(self, request: pb.RegistrationStatus, context: object) -> pb.RegistrationStatusResponse:
        if request.plugin_registered:
            _log.info("registered with the kubelet")
        else:
            _log.error("the kubelet has refused the driver", why=request.error)
            self._refused.set()
        return pb.RegistrationStatusResponse()


@contextlib.asynccontextmanager
async def registered(kubelet_dir: Path, endpoint: Path, refused: asyncio.Event) -> AsyncIterator[None]:
    """Offer the CSI socket `endpoint` to the kubelet. After `refused`, the offer must be made again."""
    path = kubelet_dir / "plugins_registry" / f"{DRIVER}-reg.sock"
    service = _Registration(endpoint, refused)
    async with serving(path, lambda server: registration_pb2_grpc.add_RegistrationServicer_to_server(service, server)):
        yield
