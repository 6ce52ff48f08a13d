"""Stands in for csi-node-driver-registrar. The two messages of the kubelet's protocol are short enough to need no schema."""

from __future__ import annotations

import asyncio
import sys
from argparse import Namespace

import grpc

from keelfs.protos import csi_pb2 as csi
from keelfs.protos import csi_pb2_grpc
from tests.kubernetes.stand_ins.sidecar import channel_to, wait_for_driver


async def run(args: Namespace) -> None:
    async with channel_to(args.csi_address) as channel:
        await wait_for_driver(channel)
        name = (await csi_pb2_grpc.IdentityStub(channel).GetPluginInfo(csi.GetPluginInfoRequest(), timeout=args.timeout)).name
    refusal: asyncio.Future[bytes] = asyncio.Future()

    async def describe(request: bytes, context: object) -> bytes:
        fields = [text.encode() for text in ("CSIPlugin", name, args.kubelet_registration_path, "1.0.0")]
        assert max(map(len, fields)) < 128, "a length must fit into one byte"
        return b"".join(bytes([number << 3 | 2, len(field)]) + field for number, field in enumerate(fields, 1))

    async def notify(request: bytes, context: object) -> bytes:
        if not request.startswith(b"\x08\x01"):  # plugin_registered
            refusal.set_result(request)
        return b""

    calls = {"GetInfo": describe, "NotifyRegistrationStatus": notify}
    handlers = {call: grpc.unary_unary_rpc_method_handler(answer) for call, answer in calls.items()}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("pluginregistration.Registration", handlers)])
    server.add_insecure_port(f"unix:{args.plugin_registration_path}/{name}-reg.sock")
    await server.start()
    try:
        sys.exit(f"the kubelet has refused the driver: {await refusal!r}")
    finally:
        await server.stop(None)  # this removes the socket
