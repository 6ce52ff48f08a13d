"""After a failover, a proxy makes its mounts reattach a few at a time."""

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
from keelfs.protos.framing import PROTOCOL
from tests.kit.servers.bare_stream import bare_stream
from tests.kit.waiting import until
from tests.unit.metaserver.proxy.proxied_client import client, patient, stat_root, state_at
from tests.unit.metaserver.proxy_site import RawConnection, Site
from tests.unit.metaserver.raft_nodes import grown_cluster

__all__ = ["patient"]  # fixtures


@pytest.fixture
def one_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow a single reattach slot, which only an attach frees. Leases are long enough to survive a slow failover."""
    monkeypatch.setattr("keelfs.metaserver.serving.session_streams.LEASE_S", 1000)
    monkeypatch.setattr("keelfs.client.session.cache_lease.TRUSTED_S", 1000)
    monkeypatch.setattr(proxied_sessions, "_REATTACHES_PER_S", 0)
    monkeypatch.setattr(reattach_queue, "SLOTS", 1)
    monkeypatch.setattr(reattach_queue, "SLOT_S", 1000)


@pytest.mark.full
@pytest.mark.usefixtures("one_slot")
async def test_a_mount_that_waits_for_a_slot_keeps_its_lease(tmp_path, monkeypatch) -> None:
    """Regression: when 3,300 mounts attached at once, the link closed."""
    async with grown_cluster(tmp_path) as nodes:
        site = Site(nodes, "other")
        await site.leader.harness.make_volume("other")
        proxy, successor = site.followers
        second, departing, first = await site.mount(proxy), await site.mount(proxy), await RawConnection().connect(proxy)
        first.send(attach=(attach := pb.Attach(volume="other", protocol=PROTOCOL, acknowledges=True, any_node=True)))
        attached = await first.next("attached", greeted=False)
        first.send(renew=True)
        await asyncio.gather(second.renew(), departing.renew())
        await until(lambda: not any(session.may_lease for session in state_at(proxy).tables.forwarded.values()), "the renewals")
        await site.transfer_leadership(successor)
        state = await until(lambda: successor.server.leader_state, "a new leader")
        await until(lambda: state.sessions.get(second.attached.session).is_vouched, "the proxy to vouch")

        first.send(requests=[(statfs := pb.Request(id=1, statfs=pb.StatFs(ino=attached.root))).SerializeToString()])
        assert (await first.next("end")).reason == "attach-again"
        await departing.send_requests(statfs)
        await departing.renew()
        await departing.close()
        queue = state_at(proxy)._proxied._reattaches
        await until(lambda: not queue._waiting, "the queue to forget that mount")
        # If this request could reach the leader, the mount's renewals would have to go there too.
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
async def test_requests_sent_before_the_new_link_exists_are_all_answered(tmp_path, monkeypatch, new_leader: str) -> None:
    """If the proxy itself becomes the leader, its mounts' next attaches bypass the proxy."""
    async with grown_cluster(tmp_path) as nodes:
        site = Site(nodes, "other")
        await site.leader.harness.make_volume("other")
        proxy, other = site.followers
        await (await site.mount(proxy)).close()  # the proxy has the volume and a link now
        async with client(site, proxy, proxy.listen) as first, client(site, proxy, proxy.listen) as second:
            await asyncio.gather(stat_root(first), stat_root(second))
            state = state_at(proxy)
            await until(
                lambda: not any(session.must_attach_at_once for session in state.tables.forwarded.values()), "the renewals"
            )
            sessions, new_links = state._proxied, []
            on_linked = sessions._on_linked
            monkeypatch.setattr(sessions, "_on_linked", new_links.append)
            await site.transfer_leadership(proxy if new_leader == "the proxy" else other)
            await until(lambda: new_links, "a new link")
            unlinks = [mount.change(pb.Request(unlink=pb.Unlink(parent=mount.root, name=b"f"))) for mount in (first, second)]
            await until(
                lambda: sum(len(list(waiters)) for waiters in sessions._reattaches._waiting.values()) == 2, "the requests"
            )
            monkeypatch.setattr(sessions, "_on_linked", on_linked)
            on_linked(new_links[-1])
            answers = await asyncio.wait_for(asyncio.gather(*unlinks, return_exceptions=True), 60)
            assert [answer.errno for answer in answers] == [errno.ENOENT] * 2


def queued(*names: str) -> tuple[ReattachQueue, set[int], list[Stream]]:
    """Queue one stream per identity in `names` while there is no link, then provide the link.

    Returns the queue, the set of sessions for which it sends heartbeats, and the streams.
    """
    uplink, link = SimpleNamespace(alive=set()), SimpleNamespace(get=lambda: None)
    queue, streams = ReattachQueue(link), [bare_stream(session=number) for number in range(len(names))]
    for stream, name in zip(streams, names, strict=True):
        queue.add(stream, name)
    assert not any(stream.ending for stream in streams)
    link.get = lambda: uplink
    return queue, uplink.alive, streams


@pytest.mark.usefixtures("one_slot")
async def test_reattach_slots_rotate_among_identities() -> None:
    queue, alive, streams = queued("crowd", "crowd", "crowd", "single")
    queue.admit()
    queue.release(0)
    assert {stream.session for stream in streams if stream.ending} == alive == {0, 3}


async def test_reserved_reattach_slots_go_to_other_identities_but_not_to_idle_mounts() -> None:
    queue, alive, _ = queued(*["hostile"] * 2 * SLOTS)
    queue.admit()
    assert len(alive) == SLOTS - RESERVE
    queue.admit_idle([idle := bare_stream(session=-1)])
    queue.add(honest := bare_stream(session=-2), "honest")
    assert (bool(honest.ending), bool(idle.ending)) == (True, False)


async def test_unreleased_reattach_slots_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reattach_queue, "SLOT_S", 0)
    queue, alive, _ = queued(*["a"] * SLOTS)
    queue.admit_idle(bare_stream(session=-1 - number) for number in range(SLOTS))
    assert len(alive) == IDLE_SLOTS
    await until(lambda: len(alive) == IDLE_SLOTS + SLOTS, "the last mount's turn")


@pytest.mark.full
@pytest.mark.usefixtures("one_slot")
async def test_a_proxy_does_not_confirm_a_detach_that_cannot_reach_the_leader(tmp_path) -> None:
    """Regression: after a failover, the unmount of an idle mount left its session open."""
    async with grown_cluster(tmp_path) as nodes:
        site = Site(nodes, "other")
        await site.leader.harness.make_volume("other")
        proxy, successor = site.followers
        mount = await site.mount(proxy)
        await mount.renew()
        await until(lambda: not any(session.may_lease for session in state_at(proxy).tables.forwarded.values()), "the renewal")
        await site.transfer_leadership(successor)
        state = await until(lambda: successor.server.leader_state, "a new leader")
        await until(lambda: state.sessions.get(mount.attached.session).is_vouched, "the proxy to vouch")
        await mount.send(pb.ClientFrame(detach=True))
        assert (await mount.ending())[1] == "attach-again"
