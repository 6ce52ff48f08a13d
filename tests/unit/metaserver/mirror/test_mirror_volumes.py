"""Entries belong to single volumes, and the mirrors of only some volumes that version 0.4.0 had are refused."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from keelfs.admin.fsck.source import StoppedNode
from keelfs.admin.node import node_directory
from keelfs.base.errors import ClientError
from keelfs.core import keys, reads
from keelfs.core.cluster import positions
from keelfs.metaserver.replica import log_format
from keelfs.metaserver.store.errors import StoreVersion
from keelfs.metaserver.store.layered import LayeredStore
from tests.kit.servers.mirrored import create_mirror_data
from tests.kit.servers.stream_peer import serving
from tests.unit.metaserver.feed_reader import feed, records

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def churn(peer, name: bytes, count: int = 40) -> None:
    """Create files, and remove every other one."""
    for number in range(count):
        await peer.create(name + b"%d" % number)
        if number % 2:
            await peer.unlink(name + b"%d" % number)


async def test_the_directory_of_an_old_partial_mirror_is_refused_and_its_state_is_unchanged(tmp_path):
    away, message = tmp_path / "away", "mirror of only some volumes.*Create a new mirror"
    async with serving(tmp_path / "home") as source:
        create_mirror_data(source, away)
    with contextlib.closing(LayeredStore.open(away / "state")) as store:
        store.put(keys.MIRROR, store.get(keys.MIRROR).replace(b'"volumes": []', b'"volumes": [1]'))
        store.mark_applied(store.index_applied)
        store.checkpoint()
    before = (away / "state/data.mdb").read_bytes()
    with pytest.raises(StoreVersion, match=message):
        async with serving(away, volume=False):
            pass
    for offline_tool in (node_directory.mirror_source, node_directory.recover_alone, StoppedNode):
        with pytest.raises(ClientError, match=message):
            offline_tool(away)
    assert (away / "state/data.mdb").read_bytes() == before


@pytest.mark.parametrize(("is_partial", "covers"), [(b"false", ("vol",)), (b"true", ())])
async def test_the_position_of_an_old_mirror_is_read_and_a_partial_one_protects_nothing(is_partial, covers):
    value = b"\x01" + bytes(24) + b'h:1\0node:m1\0["site", false, %b, true, ["vol"], [7]]' % is_partial
    assert positions.decode(keys.mirrored_by("old"), value).holdings == positions.Holdings("site", False, True, covers, (7,))


@pytest.mark.full
async def test_an_entry_has_operations_of_one_volume_even_if_two_are_busy(tmp_path):
    async with serving(tmp_path) as source, feed(source) as stub:
        await source.make_volume("second")
        peers = [await source.peer(volume=name) for name in ("vol", "second") for _ in range(4)]
        await asyncio.gather(*[churn(peer, b"%d-" % number, 20) for number, peer in enumerate(peers)])
        ops_per_volume = {1: 0, 2: 0}
        for record in await records(stub, source.server.store.index_applied - 1):  # the leader's no-op has no record
            entry = log_format.decode_entry(record.index, record.payload)
            sessions = {item.session for item in entry.items if item.session}
            assert {reads.session(source.server.store, number).volume for number in sessions} <= {entry.volume}
            if sessions:
                ops_per_volume[entry.volume] += len(entry.items)
        assert ops_per_volume == {1: 120, 2: 120}
