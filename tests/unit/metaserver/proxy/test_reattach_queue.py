"""After a failover, a proxy has its mounts attach again a few at a time."""

# ruff: noqa: SLF001
from __future__ import annotations

import asyncio
import errno
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from keelfs.metaserver.port.client_port import FramedListener
from keelfs.metaserver.proxy import proxied_sessions, reattach_queue
from keelfs.metaserver.proxy.reattach_queue import IDLE_SLOTS, RESERVE, SLOTS, ReattachQueue
from keelfs.metaserver.session.streams import Stream
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.bare_stream import bare_stream
from tests.kit.waiting import until
from tests.unit.metaserver.proxy.proxied_client import client, look, patient, state_at
from tests.unit.metaserver.proxy_site import Raw, Site
from tests.unit.metaserver.raft_nodes import grown

__all__ = ["patient"]  # fixtures


@pytest.fixture
def one_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only an attach frees it. The mounts outlast a slow failover."""
    monkeypatch.setattr("keelfs.metaserver.serving.session_streams.LEASE_S", 1000)
    monkeypatch.setattr("keelfs.client.session.cache_lease.TRUSTED_S", 1000)
    monkeypatch.setattr(proxied_sessions, "_RETURNS_PER_S", 0)
    monkeypatch.setattr(reattach_queue, "SLOTS", 1)
    monkeypatch.setattr(reattach_queue, "SLOT_S", 1000)


@pytest.mark.full
@pytest.mark.usefixtures("one_slot")
async def test_a_mount_that_waits_for_a_slot_keeps_its_lease(tmp_path, monkeypatch) -> None:
    """When 3,300 mounts attached at once, the link closed."""
    async with grown(tmp_path) as nodes:
        site = Site(nodes, "other")
        await site.leader.harness.make_volume("other")
        proxy, successor = site.followers
        second, gone, first = await site.mount(proxy), await site.mount(proxy), await Raw().connect(proxy)
        first.send(attach=(attach := pb.Attach(volume="other", protocol=1, acknowledges=True, any_node=True)))
        attached = await first.next("attached", greeted=False)
        first.send(renew=True)
        await asyncio.gather(second.renew(), gone.renew())
        await until(lambda: not any(one.may_lease for one in state_at(proxy).tables.forwarded.values()), "the renewals")
        await site.transfer_leadership(successor)
        state = await until(lambda: successor.server.leader_state, "a new leader")
        await until(lambda: state.sessions.get(second.attached.session).is_vouched, "the proxy to vouch")

        first.send(requests=[(statfs := pb.Request(id=1, statfs=pb.StatFs(ino=attached.root))).SerializeToString()])
        assert (await first.next("end")).reason == "attach-again"
        await gone.send_requests(statfs)
        await gone.renew()
        await gone.close()
        queue = state_at(proxy)._proxied._reattaches
        await until(lambda: not queue._waiting, "the queue to forget that mount")
        # If the leader could get this, the mount's renewals would have to go there.
        await second.send_requests(pb.Request(id=99, seq=1, mkdir=pb.MkDir(parent=second.root, name=b"d", mode=0o755)))
        await second.renew()

        turn = Mock(side_effect=FramedListener.attach_turn)
        monkeypatch.setattr(FramedListener, "attach_turn", lambda port: turn(port))
        attach.session, attach.secret = attached.session, attached.secret
        first.send(attach=attach)
        assert (await second.ending())[1] == "attach-again"
        turn.assert_called_once()
        first.writer.transport.abort()


@pytest.mark.full
@pytest.mark.usefixtures("one_slot")
@pytest.mark.parametrize("new_leader", ["the proxy", "another node"])
async def test_mounts_that_ask_before_the_new_link_exists_are_all_answered(tmp_path, monkeypatch, new_leader: str) -> None:
    """A proxy that leads does not see the next attach of its mounts."""
    async with grown(tmp_path) as nodes:
        site = Site(nodes, "other")
        await site.leader.harness.make_volume("other")
        proxy, other = site.followers
        await (await site.mount(proxy)).close()  # the proxy has the volume and a link now
        async with client(site, proxy, proxy.listen) as first, client(site, proxy, proxy.listen) as second:
            await asyncio.gather(look(first), look(second))
            state = state_at(proxy)
            await until(lambda: not any(one.must_attach_at_once for one in state.tables.forwarded.values()), "the renewals")
            sessions, held = state._proxied, []
            on_linked = sessions._on_linked
            monkeypatch.setattr(sessions, "_on_linked", held.append)
            await site.transfer_leadership(proxy if new_leader == "the proxy" else other)
            await until(lambda: held, "a new link")
            made = [one.change(pb.Request(unlink=pb.Unlink(parent=one.root, name=b"f"))) for one in (first, second)]
            await until(lambda: sum(len(list(one)) for one in sessions._reattaches._waiting.values()) == 2, "the requests")
            monkeypatch.setattr(sessions, "_on_linked", on_linked)
            on_linked(held[-1])
            answers = await asyncio.wait_for(asyncio.gather(*made, return_exceptions=True), 60)
            assert [one.errno for one in answers] == [errno.ENOENT] * 2


def queued(*names: str) -> tuple[ReattachQueue, set[int], list[Stream]]:
    """Streams of these identities that have asked without a link, which is there now. The set gets their heartbeats."""
    uplink, link = SimpleNamespace(alive=set()), SimpleNamespace(get=lambda: None)
    queue, streams = ReattachQueue(link), [bare_stream(session=at) for at in range(len(names))]
    for stream, name in zip(streams, names, strict=True):
        queue.add(stream, name)
    assert not any(one.ending for one in streams)
    link.get = lambda: uplink
    return queue, uplink.alive, streams


@pytest.mark.usefixtures("one_slot")
async def test_identities_take_turns() -> None:
    queue, alive, streams = queued("crowd", "crowd", "crowd", "single")
    queue.admit()
    queue.release(0)
    assert {one.session for one in streams if one.ending} == alive == {0, 3}


async def test_mounts_that_never_attach_leave_slots_to_other_identities_and_none_to_idle_mounts() -> None:
    queue, alive, _ = queued(*["hostile"] * 2 * SLOTS)
    queue.admit()
    assert len(alive) == SLOTS - RESERVE
    queue.admit_idle([idle := bare_stream(session=-1)])
    queue.add(honest := bare_stream(session=-2), "honest")
    assert (bool(honest.ending), bool(idle.ending)) == (True, False)


async def test_slots_that_nobody_releases_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reattach_queue, "SLOT_S", 0)
    queue, alive, _ = queued(*["a"] * SLOTS)
    queue.admit_idle(bare_stream(session=-1 - at) for at in range(SLOTS))
    assert len(alive) == IDLE_SLOTS
    await until(lambda: len(alive) == IDLE_SLOTS + SLOTS, "the last mount's turn")
