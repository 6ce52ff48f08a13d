"""Regression tests for long pauses in clusters with thousands of sessions."""

from __future__ import annotations

import gc
import sys
from unittest.mock import AsyncMock, MagicMock, Mock, patch

import pytest

from keelfs.client.session.dialer import Dialer
from keelfs.client.session.placement import AUTO, Placement
from keelfs.client.session.standby import Standby
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.volume_url import parse_address
from keelfs.metaserver import server
from keelfs.metaserver.proxy.proxied_session import ProxiedSession
from keelfs.metaserver.proxy.proxied_sessions import ProxiedSessions
from keelfs.metaserver.session.endings import REPLACED
from keelfs.metaserver.session.streams import Stream
from keelfs.protos import meta_pb2 as pb


def test_a_burst_of_new_mounts_does_not_cause_a_long_python_gc_pause() -> None:
    before, interval_s, objects, young = gc.get_threshold(), sys.getswitchinterval(), [], []

    def attach_many(_: object) -> None:
        for _ in range(10):
            objects.extend([[] for _ in range(20_000)])
            young.append(len(gc.get_objects(0)) + len(gc.get_objects(1)))

    gc.collect(1)
    try:
        with patch.multiple(server, run_server=Mock(), WATCHDOG=MagicMock(), uvloop=Mock(run=attach_many)):
            server.serve(Mock())
    finally:
        gc.set_threshold(*before)
        sys.setswitchinterval(interval_s)
    assert max(young) < 100_000


@pytest.mark.parametrize(
    ("connection", "ttl_s", "wait_s"), [("none", 60, 12), ("standby", 60, 22), ("kept", 600, 22), ("standby", 30, 17)]
)
async def test_a_crowd_waits_longer_on_open_connections_before_it_dials(
    monkeypatch, connection: str, ttl_s: int, wait_s: int
) -> None:
    """Regression: a dead node's mounts need up to 15 s to attach. When they redialed after 12 s, they needed 33 s."""
    node = parse_address("n1:7420")
    placement = Placement(AUTO, nodes=(node,), round_trips_s={node: 0.001})
    addresses = [node, parse_address("n2:7420")]
    dialer = Dialer(addresses, pb.Attach, Mock(token=None, note=None, refusal=lambda address: None), Timeouts(), placement)
    dialer._use(Mock(address=node, attached=pb.Attached(session=1, sessions=10_000, ttl_ms=1000 * ttl_s, leader=str(node))))
    monkeypatch.setattr(Standby, "address", node if connection == "standby" else None)
    monkeypatch.setattr(dialer, "_wait_for_attempt", outcome := AsyncMock())
    await dialer._search(node, False, Mock() if connection == "kept" else None)
    assert outcome.call_args.args[-1] == wait_s


async def test_a_crowded_proxy_waits_for_its_link_before_it_redirects_its_mounts() -> None:
    proxy = Mock(_link=Mock(get=lambda: None, replaced=AsyncMock()), _sessions=range(3000))
    with patch("asyncio.timeout") as timeout:
        await ProxiedSessions._linked(proxy)
    timeout.assert_called_once_with(pytest.approx(10.0))


def test_the_late_attach_of_a_killed_process_does_not_end_its_successor() -> None:
    """A proxy without a leader cannot refuse that attach."""
    Stream.end_as_replaced(stream := Mock(process=9), 7)
    stream.end.assert_called_once_with(REPLACED)


def test_a_mount_that_a_proxy_has_accepted_without_a_leader_keeps_its_session_alive() -> None:
    proxy, session = MagicMock(ttl_s=60.0), Mock(id=1, acked_seq=0, identity="")
    proxied = ProxiedSession(proxy, session, None, None)
    for now_s in (0.0, 10.0, 20.0):
        session.last_contact_s = now_s
        proxied.on_client_frame(pb.ClientFrame())
    assert proxy.link.get().alive.add.call_count == 2
