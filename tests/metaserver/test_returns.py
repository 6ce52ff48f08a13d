"""After a failover, a proxy calls back the mounts that need the leader a few at a time."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from stream_peer import ino_of
from test_proxies import Mount, Site
from test_server_real_cluster import grown

from keelfs.metaserver.proxy import proxied_sessions, returns
from keelfs.metaserver.proxy.returns import Returns
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from tests.metaserver.bare_stream import bare_stream
from tests.waiting import until


@pytest.fixture(autouse=True)
def one_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxied_sessions, "_RETURNS_PER_S", 0)
    monkeypatch.setattr(returns, "CALLED_MAX", 1)
    monkeypatch.setattr(returns, "CALLED_S", 1000)


async def test_a_mount_that_waits_for_its_call_keeps_its_lease_and_reads(tmp_path) -> None:
    """When 3,300 mounts attached at once, the link closed, and sessions expired."""
    async with grown(tmp_path) as nodes:
        site = Site(nodes, "other")
        await site.leader.harness.make_volume("other")
        proxy, successor = site.followers
        first, second = await site.mount(proxy), await site.mount(proxy)
        await asyncio.gather(first.renew(), second.renew())
        async with site.leader.harness.admin_stub() as stub:
            await stub.TransferLeadership(admin_pb2.MemberRequest(name=successor.name))
        state = await until(lambda: successor.server.leader_state, "a new leader")
        await until(lambda: all(state.sessions.get(one.attached.session).is_vouched for one in (first, second)), "vouching")

        async def resume(mount: Mount) -> Mount:
            return await site.mount(proxy, session=mount.attached.session, secret=mount.attached.secret)

        with pytest.raises(Disconnected, match="attach-again"):
            await first.create(b"f")
        making = asyncio.create_task(second.mkdir(b"d"))  # with a link, its renewals would go to the leader from now on
        await until(lambda: second.seq, "the request")
        await second.renew()
        assert (await second.lookup(b"d")).errno
        assert not making.done()

        first = await resume(first)
        with pytest.raises(Disconnected, match="attach-again"):
            await making
        made = await (await resume(second)).change(seq=1, mkdir=pb.MkDir(parent=second.root, name=b"d", mode=0o755))
        assert ino_of(made) == ino_of(await first.lookup(b"d"))


def waiting(*names: str) -> tuple[Returns, SimpleNamespace, list]:
    """Streams of these identities, which have asked while there was no link. The link is there now."""
    uplink, link = SimpleNamespace(alive=set()), SimpleNamespace(get=lambda: None)
    queue, streams = Returns(link), [bare_stream(session=at) for at in range(len(names))]
    for stream, name in zip(streams, names, strict=True):
        queue.add(stream, name)
    assert not any(one.ending for one in streams)
    link.get = lambda: uplink
    return queue, uplink, streams


async def test_the_crowd_of_one_identity_does_not_hold_up_another() -> None:
    queue, uplink, streams = waiting("crowd", "crowd", "crowd", "single")
    queue.call()
    queue.answered(0)
    assert [one.session for one in streams if one.ending] == [0, 3]
    assert uplink.alive == {0, 3}  # each has a whole time to live for its attach


async def test_mounts_that_leave_or_never_attach_do_not_hold_up_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(returns, "CALLED_S", 0)
    queue, _, (silent, gone, last) = waiting("a", "a", "a")
    queue.discard(gone)
    queue.call()
    await until(lambda: last.ending, "the last call")
    assert silent.ending
    assert not gone.ending
