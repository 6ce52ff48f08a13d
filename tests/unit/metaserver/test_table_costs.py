"""An operation costs about the same in a full table as in one that is a tenth full.

The cost is the number of lines of KeelFS that the server's thread executes. Each workload in `TABLES` fills its table, and then
yields before each measured round. Run pytest with `-s` to print the costs.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from keelfs.core import entry as ops
from keelfs.core.lock.locks import F_RDLCK, F_UNLCK, F_WRLCK, HELD_MAX, LAST, WAITERS_MAX
from keelfs.core.model import CHUNK_SLICES_MAX, XATTRS_MAX, Limits, SessionRecord
from keelfs.core.ops.snapshot import DIRECTORY_MAX
from keelfs.metaserver.session import dormant
from keelfs.metaserver.session.session_limits import SessionLimit
from keelfs.metaserver.session.watches import ProxyWatches, WatchTable
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.stream_peer import ino_of
from tests.unit.metaserver.leased_scene import Mount, Scene, scene

Steps = AsyncIterator[None]
Fields = dict[str, Any]
#: Only the cheapest round counts, because the server's timers can add lines to any round.
ROUNDS = 15


async def change(mount: Mount, kind: str, messages: Iterable[Fields]) -> list[pb.Response]:
    requests = [pb.Request(seq=seq, **{kind: fields}) for seq, fields in enumerate(messages, mount.seq + 1)]
    mount.seq += len(requests)
    responses = [
        response for start in range(0, len(requests), 200) for response in await mount.ask(requests[start : start + 200])
    ]
    assert not [response for response in responses if response.errno]
    return responses


async def repeated(
    kind: str, fields: Callable[[int, int, int], Fields], setup: Scene, count: int, *, leases: bool = False
) -> Steps:
    """Fill a table by repeating one kind of request, and measure the last `ROUNDS` of them.

    `fields` builds the request from a directory, a file in it, and a serial number.
    """
    mount, parent = (setup.holder, setup.leased) if leases else (setup.rival, setup.other)
    message = partial(fields, parent, ino_of(await mount.create(b"subject", parent)))
    await change(mount, kind, map(message, range(count - ROUNDS)))
    for number in range(count - ROUNDS, count):
        yield
        await change(mount, kind, [message(number)])


def create_fields(parent: int, _: int, number: int) -> Fields:
    return {"parent": parent, "name": b"%d" % number, "mode": 0o755}


def lock(ino: int, owner: int, type_: int, first: int = 0, last: int = LAST) -> Fields:
    return {"ino": ino, "owner": owner, "type": type_, "first": first, "last": last, "pid": 1, "wait": type_ != F_UNLCK}


async def lock_queue(setup: Scene, count: int) -> Steps:
    """In each round the lock's holder unlocks, which grants the lock to the next waiter, and then queues again."""
    ino = ino_of(await setup.rival.create(b"subject"))
    await change(setup.rival, "set_lock", [lock(ino, owner, F_WRLCK) for owner in range(count)])
    for owner in range(ROUNDS):
        yield
        await change(setup.rival, "set_lock", [lock(ino, owner, F_UNLCK), lock(ino, owner, F_WRLCK)])


async def locked_files(setup: Scene, count: int) -> Steps:
    files = await change(setup.rival, "create", [create_fields(setup.other, 0, number) for number in range(count)])
    await change(setup.rival, "set_lock", [lock(ino_of(file), 1, F_WRLCK) for file in files[ROUNDS:]])
    for file in files[:ROUNDS]:
        yield
        await change(setup.rival, "set_lock", [lock(ino_of(file), 1, F_WRLCK)])


async def removals(setup: Scene, count: int) -> Steps:
    await change(setup.rival, "create", [create_fields(setup.other, 0, number) for number in range(count)])
    for number in range(ROUNDS):
        yield
        await setup.rival.read(readdir={"ino": setup.other, "limit": 8})
        assert not (await setup.rival.lookup(b"%d" % number, setup.other)).errno
        await setup.rival.unlink(b"%d" % number, setup.other)


async def extents(setup: Scene, count: int) -> Steps:
    first = (await setup.rival.change(allocate_ids={"kind": ops.SLICE_IDS, "count": count})).first_id

    def fields(_: int, ino: int, number: int) -> Fields:
        return {"ino": ino, "slices": [{"pos": number, "slice": first + number, "size": 1, "len": 1}]}

    async for _ in repeated("commit_slices", fields, setup, count):
        yield


async def below_snapshots(setup: Scene, count: int) -> Steps:
    await change(setup.rival, "create_snapshot", [{"ino": setup.other, "name": b"%d" % number} for number in range(count)])
    async for _ in repeated("create", create_fields, setup, ROUNDS):
        yield


async def quotas(setup: Scene, count: int) -> Steps:
    leader = setup.harness.server.leader_state
    for uid in range(count):
        await leader.writes.call(ops.SetQuota(next(iter(leader.sessions)).volume, ops.QUOTA_USER, uid, Limits(soft_inodes=999)))
    async for _ in repeated("create", create_fields, setup, ROUNDS):
        yield


async def sessions(setup: Scene, count: int) -> Steps:
    """In each round an identity with a low session limit opens and closes a session, next to `count` sessions of others."""
    table = setup.harness.server.leader_state.sessions
    open_session = partial(table.open, next(iter(table)).volume, setup.rival.root, "test")
    for _ in range(count):
        await open_session()
    for _ in range(ROUNDS):
        yield
        await table.close(await open_session(limits=[SessionLimit(10, lambda _: False, "tenant")]), expired=False)


async def dormant_sessions(_: Scene, count: int) -> Steps:
    table, record = dormant.DormantSessions(), SessionRecord(*[1] * len(SessionRecord._fields))
    for number in range(1, count + ROUNDS + 1):
        if number > count:
            yield
        table.add(record._replace(session=number), 0)
        table.remove(table.next_to_close(0) or number * (number > count))


async def watches(_: Scene, count: int) -> Steps:
    """In each round one stream's oldest watches are selected and the stream is removed, while another has `count` watches."""
    table = WatchTable()
    for ino in range(count):
        table.watch_inode(1, ino)
    for _round in range(ROUNDS):
        yield
        for ino in range(count, count + 100):
            table.watch_inode(2, ino)
        assert table.oldest({1: 2}) == [(count, 2), (count + 1, 2)]
        table.remove_streams(2)
        assert len(table) == count


#: Each table's bound, or a count that would show a scan if the bound is too high for a test.
TABLES: dict[str, tuple[int, Callable[[Scene, int], Steps]]] = {
    "entries and open files": (2000, partial(repeated, "create", create_fields)),
    "entries to list and remove": (2000, removals),
    "hard links": (2000, partial(repeated, "link", lambda parent, ino, n: {"ino": ino, "parent": parent, "name": b"%d" % n})),
    "xattrs": (XATTRS_MAX, partial(repeated, "setxattr", lambda _, ino, n: {"ino": ino, "name": b"user.%d" % n})),
    "extents": (CHUNK_SLICES_MAX, extents),
    "orphans": (2000, partial(repeated, "tmpfile", lambda parent, *_: {"parent": parent})),
    "locks of one owner": (HELD_MAX, partial(repeated, "set_lock", lambda _, ino, n: lock(ino, 1, F_WRLCK, 2 * n, 2 * n))),
    "locks of many owners": (HELD_MAX, partial(repeated, "set_lock", lambda _, ino, n: lock(ino, n, F_WRLCK, n, n))),
    "shared locks": (HELD_MAX, partial(repeated, "set_lock", lambda _, ino, n: lock(ino, n, F_RDLCK))),
    "waiting readers": (WAITERS_MAX, partial(repeated, "set_lock", lambda _, ino, n: lock(ino, n, F_RDLCK if n else F_WRLCK))),
    "waiting writers": (WAITERS_MAX, lock_queue),
    "locked files": (2000, locked_files),
    "leases and claims": (2000, partial(repeated, "mkdir", create_fields, leases=True)),
    "snapshots": (DIRECTORY_MAX, partial(repeated, "create_snapshot", lambda ino, _, n: {"ino": ino, "name": b"%d" % n})),
    "changes below snapshots": (DIRECTORY_MAX, below_snapshots),
    "quotas": (1000, quotas),
    "sessions": (1000, sessions),
    "dormant sessions": (dormant.WEIGHT_MAX // dormant.SESSION_WEIGHT, dormant_sessions),
    "watches": (100_000, watches),
}


async def cheapest_round(steps: Steps) -> int:
    costs: list[int] = []

    def trace(frame: FrameType, event: str, _: object) -> Any:
        costs[-1] += event == "line"
        return trace if frame.f_globals.get("__name__", "").startswith("keelfs.") else None

    previous_trace = sys.gettrace()
    try:
        async for _ in steps:
            costs.append(0)
            sys.settrace(trace)
    finally:
        sys.settrace(previous_trace)
    return min(costs)


@pytest.mark.full
@pytest.mark.parametrize("table", TABLES)
async def test_the_cost_of_an_operation_does_not_grow_with_its_table(table: str, tmp_path: Path) -> None:
    (bound, workload), costs = TABLES[table], []
    for count in (bound // 10, bound):
        async with scene(tmp_path / str(count)) as setup:
            costs.append(await cheapest_round(workload(setup, count)))
    print(f"{table}: {costs[0]} lines at {bound // 10}, {costs[1]} at {bound}")
    assert costs[1] <= 1.3 * costs[0]


def test_merging_the_watches_of_a_proxy_into_ranges_does_not_watch_every_inode() -> None:
    proxy, watched = ProxyWatches(100, set()), range(1, 7000, 7)
    for ino in watched:
        proxy.add(ino)
    proxy.forget(range(2, 7000, 7))
    assert all(map(proxy.covers, watched))
    assert not proxy.covers(8000, 0)
    assert len(proxy.ranges) <= 100
