"""Standby connections let a mount leave a dead node without a new handshake, and give it no other privileges."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
import pytest_asyncio

from keelfs.client.session import placement
from keelfs.client.session.meta_client import MetaClient
from keelfs.metaserver.port import client_port, standbys
from keelfs.protocol.client_stream import ClientStream, Disconnected
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import PING, framed
from tests.kit.servers.stream_peer import DEADLINE_S
from tests.kit.waiting import until
from tests.unit.metaserver.proxy.proxied_client import client, patient, site, stat_root
from tests.unit.metaserver.proxy_site import Site

__all__ = ["patient", "site"]  # fixtures

pytestmark = pytest.mark.asyncio(loop_scope="session")


def port_of(site: Site) -> Any:
    """Return the client port of the standby node."""
    return site.followers[1].server.ports._clients


@pytest_asyncio.fixture(loop_scope="session")
async def meta(site: Site, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[MetaClient]:
    """A client in a crowd, at the first follower, with a standby connection to the second."""
    monkeypatch.setattr(placement, "CROWD", -1)
    serving, other = site.followers
    async with client(site, serving, serving.listen, review_s=0.02) as meta_client:
        await until(lambda: str(meta_client.dialer.standby.address) == other.listen, "a standby connection")
        await stat_root(meta_client)
        meta_client.dialer.better_node = Mock(side_effect=asyncio.Event().wait)
        await until(lambda: meta_client.dialer.better_node.called, "the last review")
        yield meta_client
    await until(lambda: not port_of(site).standbys, "the end of the standby connection")


@contextlib.asynccontextmanager
async def connected(meta: MetaClient) -> AsyncIterator[ClientStream]:
    """Open another connection to the standby node."""
    address = meta.dialer.standby.address
    stream = await ClientStream.connect(address.host, address.port, meta.dialer.access.tls.current())
    try:
        yield stream
    finally:
        await stream.close()


def proof(meta: MetaClient) -> pb.Standby:
    return pb.Standby(session=meta.session_id, secret=meta.dialer._attach_message().secret)


def lose_node(meta: MetaClient) -> None:
    meta.receiver._stream._transport.abort()


async def test_a_mount_fails_over_to_its_standby_connection_when_its_node_dies(
    site: Site, meta: MetaClient, monkeypatch
) -> None:
    session = meta.session_id
    monkeypatch.setattr(ClientStream, "open", None)
    lose_node(meta)
    await stat_root(meta)
    assert (str(meta.dialer.current), meta.session_id, len(port_of(site).standbys)) == (site.followers[1].listen, session, 0)


async def test_a_mount_reconnects_if_its_standby_connection_breaks_too(site: Site, meta: MetaClient) -> None:
    session = meta.session_id
    [(connection, _)] = port_of(site).standbys._by_session.values()
    connection._handle_unattached = Mock(side_effect=connection.abort)
    lose_node(meta)
    await stat_root(meta)
    assert (meta.session_id, connection._handle_unattached.called) == (session, True)


async def test_replacing_a_standby_cancels_its_queued_attach(site: Site, meta: MetaClient, monkeypatch) -> None:
    """Otherwise one session could queue any number of attaches."""
    never = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(port_of(site), "attach_turn", turn := Mock(return_value=never))
    meta.dialer.standby._held.stream._transport.write(framed(pb.ClientFrame(attach={}).SerializeToString()))
    await until(lambda: turn.called, "the attach to wait")
    async with connected(meta) as stream:
        await stream.stand_by(proof(meta))
        await until(never.cancelled, "the end of the wait")


async def test_a_certificate_renewal_discards_the_standby_connection(meta: MetaClient) -> None:
    os.utime(meta.dialer.access.tls.files.cert, (1, 1))
    assert meta.dialer.standby.address is None
    await meta.dialer.stand_by()
    assert meta.dialer.standby.address is not None


@pytest.mark.full
async def test_a_small_cluster_gets_no_standby_connections(meta: MetaClient, monkeypatch) -> None:
    monkeypatch.setattr(placement, "CROWD", 1024)
    await meta.dialer.stand_by()
    assert meta.dialer.standby.address is None


@pytest.mark.full
async def test_a_standby_needs_the_secret_and_replaces_the_earlier_one(site: Site, meta: MetaClient) -> None:
    for wrong in (pb.Standby(), pb.Standby(session=meta.session_id), pb.Standby(session=2**64 - 1, secret=proof(meta).secret)):
        async with connected(meta) as stream:
            with pytest.raises(Disconnected, match="cannot stand by"):
                await stream.stand_by(wrong)
    async with connected(meta) as stream:
        await stream.stand_by(proof(meta))
        await until(lambda: meta.dialer.standby.address is None, "the end of the earlier connection")
        assert len(port_of(site).standbys) == 1


@pytest.mark.parametrize("sent", [PING, framed(bytes(1 << 20))[:-1]], ids=["another frame", "most of a large frame"])
async def test_a_standby_connection_is_closed_on_unexpected_frames_or_too_much_data(
    site: Site, meta: MetaClient, monkeypatch, sent: bytes
) -> None:
    monkeypatch.setattr(port_of(site), "limits", replace(port_of(site).limits, opening_bytes=1 << 19))
    meta.dialer.standby._held.stream._transport.write(sent)
    await until(lambda: not port_of(site).standbys, "the node to close the connection")


@pytest.mark.full
async def test_a_standby_is_evicted_for_a_mount_at_the_connection_limit(site: Site, meta: MetaClient, monkeypatch) -> None:
    monkeypatch.setattr(port_of(site), "limits", replace(port_of(site).limits, settled=1))
    async with connected(meta):
        await until(lambda: meta.dialer.standby.address is None, "the node to close the standby connection")


async def test_connections_of_ended_sessions_do_not_pile_up() -> None:
    connections, number = [Mock() for _ in range(100)], 0
    table = standbys.Standbys(lambda session, secret: session < 10 or session == number)
    for number, connection in enumerate(connections):
        assert table.add(number, b"", connection)
    assert sum(not connection.abort.called for connection in connections) == len(table) <= 21
    assert not any(connection.abort.called for connection in connections[:10])


async def test_standbys_attach_in_batches() -> None:
    port = client_port.FramedListener(Mock(), Mock())
    turns = [asyncio.create_task(port.attach_turn()) for _ in range(2 * client_port.ATTACH_BATCH)]
    await asyncio.sleep(0)
    assert sum(turn.done() for turn in turns) == client_port.ATTACH_BATCH
    await asyncio.wait_for(asyncio.gather(*turns), DEADLINE_S)
