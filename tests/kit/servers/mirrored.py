"""A source and its mirrors, all real servers in this process: how a mirror is made, and what tests wait for."""

from __future__ import annotations

import contextlib

from keelfs.core import keys, machine
from keelfs.core.cluster import mirror
from keelfs.core.volumes import keep_only
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.protos import changelog_pb2, changelog_pb2_grpc
from tests.kit.servers.stream_peer import channel, serving
from tests.kit.waiting import until

DEADLINE_S = 60.0


@contextlib.asynccontextmanager
async def mirror_stub(harness):
    async with channel(harness.admin, harness.credentials) as opened:
        yield changelog_pb2_grpc.MirrorStub(opened)


def copied(source, directory, *volumes, address=""):
    """Make a data directory with the source's current state, as `keelfs mirror create` does, for a single node. If `source` is
    a mirror, the records come through it. `volumes`: the numbers of those to keep; none means all. `address`: where the new
    mirror looks for the owner of the data, if not at its real address."""
    directory.mkdir()
    state = source.server.store
    store = LayeredStore.open(directory / "state")
    incoming = store.receive(state.index_applied, state.digest)
    incoming.add(list(state.full_scan()))
    incoming.finish()
    store.adopt(incoming)
    at = mirror.find(store)
    if at is None:
        at = mirror.Mirror(store.index_applied, store.digest, machine.last_time(store), source.server.cluster_id, source.admin)
    else:
        at = at._replace(through=source.admin, store=None)
    store.put(keys.MIRROR, mirror.encode(at._replace(volumes=volumes, source=address or at.source)))
    if volumes:
        list(keep_only(store, volumes))
    store.mark_applied(store.index_applied)
    store.checkpoint()
    store.close()


@contextlib.asynccontextmanager
async def sites(tmp_path, *names, **config):
    """A running source in `home`, and mirrors with these names that have caught up with it."""
    async with contextlib.AsyncExitStack() as running:
        source = await running.enter_async_context(serving(tmp_path / "home", **config))
        for name in names:
            copied(source, tmp_path / name)
        copies = [await running.enter_async_context(serving(tmp_path / name, volume=False)) for name in names]
        for copy in copies:
            await equal(source, copy)
        # Until then, a mirror gives an attach at its source only a second, which a busy machine can exceed.
        await until(lambda: not any(copy.server.leader_state.follower.source_report.trouble for copy in copies))
        yield source, *copies


def state_of(harness):
    """The whole state, without the mirror's own key."""
    return {key: value for key, value in harness.server.store.full_scan() if key != keys.MIRROR}


def caught_up(copy, source):
    """Whether `copy` is a mirror of the cluster `source` and has all its records."""
    at = mirror.find(copy.server.store)
    return at is not None and at.cluster == source.server.cluster_id and at.index >= source.server.store.index_applied


async def equal(source, copy):
    """Wait until the mirror has caught up with its source. Then their states must not differ."""
    await until(lambda: caught_up(copy, source))
    assert not mirror.find(copy.server.store).halted
    assert state_of(copy) == state_of(source)


async def promote(copy, **fields):
    async with mirror_stub(copy) as stub:
        reply = await stub.Promote(changelog_pb2.PromoteRequest(**fields))
    await until(lambda: not copy.server.leader_state.is_mirror)
    return reply
