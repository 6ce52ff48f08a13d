"""An overloaded server keeps renewing leases and processing acknowledgements, so that mounts do not reconnect."""

from __future__ import annotations

import asyncio
import itertools

import pytest

from keelfs.client.session import receiver
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.redial import STALL_TICKS, LivenessAction, Pulse
from keelfs.client.volume_url import VolumeUrl
from keelfs.metaserver.leader.leader_role import LeaderRole
from keelfs.metaserver.session.outbox import Outbox
from keelfs.metaserver.session.turns import ALONE, UNLIMITED, Allowance, Lane, Share
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.stream_peer import Peer, ino_of, serving
from tests.kit.waiting import until


class Renewing(Peer):
    renewals = 0

    def frame(self, frame: pb.ServerFrame) -> None:
        self.renewals += frame.renewed
        super().frame(frame)


def fill_write_queue(monkeypatch) -> asyncio.Event:
    """Make the write queue full until the returned event is set."""
    relieved = asyncio.Event()
    monkeypatch.setattr(LeaderRole, "is_full", property(lambda _: not relieved.is_set()))
    monkeypatch.setattr(LeaderRole, "wait_for_capacity", lambda _: relieved.wait())
    return relieved


async def test_renewals_and_acknowledgements_bypass_a_full_write_queue(tmp_path, monkeypatch) -> None:
    async with serving(tmp_path) as harness:
        author, reader = await harness.peer(), await harness.stranger(Renewing).attach(acknowledges=True)
        acknowledgements = harness.server.leader_state.tables.acknowledgements
        await reader.lookup(b"f")
        first = asyncio.create_task(author.create(b"f"))
        await reader.until(lambda: reader.notes)
        relieved = fill_write_queue(monkeypatch)
        held_back = asyncio.create_task(reader.create(b"g"))
        await until(acknowledgements.is_overloaded)
        await reader.send(pb.ClientFrame(renew=True, acknowledged=1))
        await reader.until(lambda: reader.renewals)
        assert not acknowledgements.unfinished
        assert not held_back.done()
        relieved.set()
        assert ino_of(await first) != ino_of(await held_back)


async def test_a_server_without_tls_reads_its_connections_between_requests() -> None:
    ticks, done = itertools.count(), []
    share = Share(lambda: next(ticks) / 1000, UNLIMITED)
    for _ in range(1000):
        Lane(share, Outbox(), 1, print).enqueue(lambda: done.append(True))
    await share.turn_ended.wait()
    assert 0 < len(done) < 100
    await until(lambda: len(done) == 1000)


async def test_a_client_looks_for_no_other_leader_while_it_gets_renewals(tmp_path, monkeypatch) -> None:
    doubts, tick = [], Pulse.tick
    monkeypatch.setattr(receiver, "TICK_S", 3600)
    monkeypatch.setattr(Pulse, "tick", lambda *arguments, **options: doubts.append(tick(*arguments, **options)) or doubts[-1])
    async with serving(tmp_path) as harness:
        client = await MetaClient.connect(VolumeUrl.parse(f"keel://{harness.listen}/vol"), "test")
        relieved = fill_write_queue(monkeypatch)
        reading = client.read(pb.Request(getattr=pb.GetAttr(ino=client.root)))
        await until(harness.server.leader_state.tables.acknowledgements.is_overloaded)
        for _ in range(2 * STALL_TICKS):
            client.receiver.frame(pb.ServerFrame(renewed=True))
            client.receiver._tick()
        relieved.set()
        await reading
        await client.close()
    assert set(doubts) == {LivenessAction.NONE}


@pytest.mark.parametrize("allowance", [ALONE, UNLIMITED])
async def test_the_frames_of_many_mounts_do_not_starve_new_attaches(allowance: Allowance) -> None:
    share, loop = Share(float, allowance), asyncio.get_running_loop()
    attaches = asyncio.gather(*[share.turn() for _ in range(64)])
    for _ in range(16):
        share.charge(allowance.turn_s)
        loop.call_soon((iteration := loop.create_future()).set_result, None)
        await iteration
    assert attaches.done()
