"""Runs a source and its mirrors as real servers in this process, and waits for the mirrors to catch up."""

from __future__ import annotations

import asyncio
import contextlib

from keelfs.core import keys, machine
from keelfs.core.cluster import mirror
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.protos import changelog_pb2, changelog_pb2_grpc
from tests.kit.servers.stream_peer import channel, serving
from tests.kit.waiting import until

DEADLINE_S = 60.0
EAST, WEST = "file:///tmp/nowhere", "file:///tmp/west"


@contextlib.asynccontextmanager
async def mirror_stub(harness):
    async with channel(harness.admin, harness.credentials) as grpc_channel:
        yield changelog_pb2_grpc.MirrorStub(grpc_channel)


def create_mirror_data(source, directory, *, address=""):
    """Create a single-node mirror's data directory from the source's current state, as `keelfs mirror create` does.

    If `source` is itself a mirror, it relays the records.
    `address` overrides the address at which the new mirror looks for the owner of the data.
    """
    directory.mkdir()
    state = source.server.store
    store = LayeredStore.open(directory / "state")
    incoming = store.receive(state.index_applied, state.digest)
    incoming.add(list(state.full_scan()))
    incoming.finish()
    store.adopt(incoming)
    record = mirror.find(store)
    if record is None:
        record = mirror.Mirror(
            store.index_applied, store.digest, machine.last_time(store), source.server.cluster_id, source.admin
        )
    else:
        record = record._replace(through=source.admin, store=None)
    store.put(keys.MIRROR, mirror.encode(record._replace(source=address or record.source)))
    store.mark_applied(store.index_applied)
    store.checkpoint()
    store.close()


@contextlib.asynccontextmanager
async def sites(tmp_path, *names, **config):
    """A running source in `home`, and mirrors with these names that have caught up with it."""
    async with contextlib.AsyncExitStack() as stack:
        source = await stack.enter_async_context(serving(tmp_path / "home", **config))
        for name in names:
            create_mirror_data(source, tmp_path / name)
        copies = [await stack.enter_async_context(serving(tmp_path / name, volume=False)) for name in names]
        for copy in copies:
            await equal(source, copy)
        # Wait until the mirrors have reached the source. Before that, they allow an attach there only one second, which a busy
        # machine can exceed.
        await until(lambda: not any(copy.server.leader_state.follower.source_report.trouble for copy in copies))
        yield source, *copies


def state_of(harness):
    """The whole state, without the mirror's own key."""
    return {key: value for key, value in harness.server.store.full_scan() if key != keys.MIRROR}


def caught_up(copy, source):
    """Whether `copy` is a mirror of the cluster `source` and has all its records."""
    record = mirror.find(copy.server.store)
    return (
        record is not None and record.cluster == source.server.cluster_id and record.index >= source.server.store.index_applied
    )


async def equal(source, copy):
    """Wait until the mirror has caught up with its source, and assert that their states are equal."""
    await until(lambda: caught_up(copy, source))
    assert not mirror.find(copy.server.store).halted
    assert state_of(copy) == state_of(source)


async def promote(copy, **fields):
    async with mirror_stub(copy) as stub:
        reply = await stub.Promote(changelog_pb2.PromoteRequest(**fields))
    await until(lambda: not copy.server.leader_state.is_mirror)
    return reply


async def report_copied(copy, store=WEST, only=(), **report):
    """Give a mirror its store, and report as its copying process would."""
    await until(lambda: copy.server.leader_state.is_mirror and not copy.server.leader_state.follower.source_report.trouble)
    copying, position = copy.server.leader_state.copying, mirror.find(copy.server.store)
    if position.store is None:
        await copying.set_store(store, only)
    await copying.report(
        changelog_pb2.CopyReport(**{"store": store, "data_index": position.index, "data_ns": position.now_ns} | report)
    )


async def hand_over(source, copy, store=EAST, mirrors=1):
    await until(
        lambda: sum(known_mirror.has_reported for known_mirror in source.server.leader_state.followed_by.statuses()) == mirrors
    )
    async with mirror_stub(source) as stub:
        await stub.HandOver(changelog_pb2.HandOverRequest(cluster=copy.server.cluster_id, store=store))


def pause_calls(monkeypatch, module, name):
    """Make the coroutine function `module.name` wait until the returned event is set."""
    released, step = asyncio.Event(), getattr(module, name)

    async def delayed_step(*arguments):
        await released.wait()
        return await step(*arguments)

    monkeypatch.setattr(module, name, delayed_step)
    return released
