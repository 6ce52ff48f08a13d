"""A hostile client tries to use up the log, the metadata, or the memory for new connections."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from keelfs.metaserver.port.client_port import FramedListener
from keelfs.metaserver.port.listener import PortLimits
from keelfs.metaserver.session.endings import STARTING
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import MAGIC, framed
from keelfs.raft.errors import Refused
from keelfs.tls.certificates import make_missing
from tests.kit.servers.granted import Site, secured
from tests.kit.servers.lone_node import LoneNode
from tests.kit.servers.stream_peer import ino_of
from tests.kit.waiting import until
from tests.unit.metaserver.access.intruder import intrude
from tests.unit.metaserver.admin_calls import admin_connection

pytestmark = pytest.mark.full


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        await site.grant("eve")
        yield site


def log_of(site: Site) -> Any:
    assert site.server.leader_state is not None
    return site.server.leader_state.writes._replicator


async def test_padding_does_not_enter_the_log(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    unknown, cancel = b"\xfa\x7f\x80\x08" + bytes(1024), pb.Request(cancel_lock=pb.CancelLock(seq=1)).SerializeToString()
    requests = [
        pb.Request(cancel_lock=pb.CancelLock.FromString(unknown)),
        pb.Request(unlink=pb.Unlink(name=b"x", cred=pb.Cred(groups=range(1000), skip_checks=True))),
        pb.Request(compact_chunk=pb.CompactChunk(digest=bytes(1000))),
        pb.Request(commit_slices=pb.CommitSlices(slices=[pb.NewSlice(len=4096, data=bytes(4096))] * 17)),
    ]
    sizes, submit = [], log_of(site).submit
    async with intrude(site, "eve") as eve:
        monkeypatch.setattr(log_of(site), "submit", lambda payload, *rest: (sizes.append(len(payload)), submit(payload, *rest)))
        for seq, raw in enumerate(
            [cancel + unknown, cancel * 1000, *(request.SerializeToString() for request in requests)], 100
        ):
            eve.send(requests=[pb.Request(id=seq, seq=seq).SerializeToString() + raw])
            await eve.ask(pb.CancelLock())
    assert max(sizes) < 200


async def test_an_inline_slice_with_unused_bytes_is_refused(site: Site) -> None:
    async with intrude(site, "eve") as eve:
        number = (await eve.ask(pb.AllocateIds(kind=2, count=1))).first_id
        file = ino_of(await eve.ask(pb.Create(parent=eve.attached.root, name=b"f")))
        for used, expected in ((1, errno.EINVAL), (9000, 0)):
            piece = pb.NewSlice(slice=number, size=9000, len=used, data=bytes(9000))
            assert (await eve.ask(pb.CommitSlices(ino=file, spills=True, slices=[piece]))).errno == expected


async def test_a_revocation_takes_effect_when_the_log_is_full(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    log_full, call_soon = Refused(errno.ENOSPC, "no space"), asyncio.get_running_loop().call_soon
    async with admin_connection(site.admin) as admin, intrude(site, "eve") as eve:
        with monkeypatch.context() as patched:
            patched.setattr(log_of(site), "submit", lambda _payload, _hint, done: call_soon(done, log_full))
            assert "in effect at this leader" in (await admin("Admin.RevokeGrant", name="eve")).text
            with pytest.raises(EOFError, match="denied"):
                await eve.ask(pb.GetAttr(ino=eve.attached.root))
        async with intrude(site, "eve") as new_connection:
            assert "has no grant" in (await new_connection.ended()).detail
        await admin.ok("Admin.RevokeGrant", name="eve")
    await site.grant("eve")
    async with intrude(site, "eve") as new_connection:
        assert new_connection.end is None


@pytest.mark.parametrize("limits", [PortLimits(openings=4), PortLimits(opening_bytes=31_000)], ids=["number", "memory"])
@pytest.mark.parametrize("differs", ["certificate", "address"])
async def test_anonymous_pending_connections_evict_only_each_other(tmp_path: Path, limits: PortLimits, differs: str) -> None:
    make_missing(tmp_path, "bob", ["server"], ["127.0.0.1"])
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=tmp_path / "ca.crt")
    server.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    server.verify_mode = ssl.CERT_OPTIONAL
    anonymous, named = (ssl.create_default_context(cafile=tmp_path / "ca.crt") for _ in range(2))
    named.load_cert_chain(tmp_path / "bob.crt", tmp_path / "bob.key")
    listener = FramedListener(LoneNode(lambda: STARTING), pytest.fail, lambda: server, limits)
    first = MAGIC + framed(bytes(20_000))
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(listener.close, 0.0)
        address = await listener.start("127.0.0.1", 0)

        async def connect(context: ssl.SSLContext, source: str = "127.0.0.1") -> Any:
            reader, writer = await asyncio.open_connection(*address, ssl=context, local_addr=(source, 0))
            stack.callback(lambda: writer.transport.abort())  # a StreamWriter that is collected closes its connection
            return reader, writer

        reader, honest = await (connect(named) if differs == "certificate" else connect(anonymous, "127.0.0.2"))
        for _ in range(3):
            (await connect(anonymous))[1].write(first[:10_000])
        await until(lambda: listener.counts()[2] > 29_000, "the anonymous bytes")
        await connect(anonymous)
        buffered_bytes = listener.counts()[2]
        honest.write(first[:5000])
        await until(lambda: listener.counts()[2] != buffered_bytes, "the honest bytes")
        honest.write(first[5000:])
        assert STARTING.detail.encode() in await reader.read(), "its first frame was handled"
