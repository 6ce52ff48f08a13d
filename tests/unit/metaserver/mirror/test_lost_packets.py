"""A mirror's connections to another cluster do not outlast an outage of the network."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import socket
import struct
from pathlib import Path
from typing import Final

import pytest

from keelfs.metaserver.mirror.other_cluster import CallFailed, OtherCluster
from keelfs.protos import changelog_pb2
from tests.kit.real.tcp_proxy import Proxy
from tests.kit.servers.stream_peer import serving
from tests.kit.waiting import DEADLINE_S

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.full]

SO_ATTACH_FILTER: Final = 26


def drop_packets(sock: socket.socket) -> None:
    """Make the kernel drop all packets for a socket, without acknowledging them."""
    return_zero = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))
    sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(return_zero)))


async def test_a_connection_whose_packets_are_lost_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    accepted: list[socket.socket] = []
    serve = Proxy._serve
    monkeypatch.setattr(Proxy, "_serve", lambda proxy, client, server: (accepted.append(client), serve(proxy, client, server)))
    request = changelog_pb2.MirrorStatusRequest()
    async with serving(tmp_path) as source:
        with Proxy(int(source.admin.rpartition(":")[2])) as link:
            async with contextlib.aclosing(OtherCluster(f"127.0.0.1:{link.port}", None)) as other:
                await other.call("Status", request)
                drop_packets(accepted[-1])
                with pytest.raises(CallFailed):
                    await other.call("Status", request)
                async with asyncio.timeout(DEADLINE_S):
                    while True:
                        with contextlib.suppress(CallFailed):
                            await other.call("Status", request)
                            break
