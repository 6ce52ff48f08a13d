"""A cluster of one on a disk that the test blocks, fills or breaks: group commit, bounds, fail-stop and startup."""

from __future__ import annotations

import asyncio
import errno
import random
import threading
from typing import Any
from unittest.mock import Mock

import pytest

from keelfs.raft.cluster.replicator import ClusterOptions, ClusterReplicator
from keelfs.raft.consensus.timing import Flow, Timing
from keelfs.raft.errors import LogCorrupt, Refused, Stopped
from keelfs.raft.log import atomic_file
from keelfs.raft.log.identity import load_or_create
from keelfs.raft.log.raft_log import RaftLogOptions
from keelfs.raft.log.segment import FIRST_RECORD
from keelfs.raft.log.sync_policy import SyncPolicy
from keelfs.raft.log.wal import WalOptions
from tests.kit.servers.faulty_disk import Fault, FaultyDisk, InlineHousekeeper, PowerLoss
from tests.kit.servers.fixed_policy import FixedPolicy
from tests.kit.waiting import until

DIRECTORY = "/node"
DEADLINE_S = 60
SMALL = WalOptions(segment_bytes=FIRST_RECORD + 1024, first_segment_bytes=FIRST_RECORD + 1024)
MEDIUM = WalOptions(segment_bytes=256 << 10)  # one segment is enough for most tests, and uses little memory


def options_with(wal: WalOptions, **more: Any) -> ClusterOptions:
    """Return options whose election timeout is too long to expire during a test."""
    timing = Timing(election_min_s=3600, election_max_s=7200)
    return ClusterOptions(raft_log=RaftLogOptions(wal, retain_bytes=0), timing=timing, **more)


DEFAULT = options_with(MEDIUM)


class Counter:
    """A state machine that answers with the number of payloads that it has applied."""

    digest = bytes(16)
    overloaded = False

    def __init__(self, index_applied: int = 0) -> None:
        self.index_applied = self.index_durable = index_applied
        self.payloads: list[bytes] = []

    def apply(self, index: int, term: int, payload: bytes, hint: object | None) -> Any:
        assert index == self.index_applied + 1
        self.index_applied = index
        if payload == b"boom":
            raise RuntimeError("boom")
        self.payloads.append(payload)
        return len(self.payloads)

    def skip(self, index: int) -> None:
        assert index == self.index_applied + 1
        self.index_applied = index


class Gate:
    """Blocks the writer thread inside a write until `open` is called."""

    def __init__(self, disk: FaultyDisk) -> None:
        self.entered, self._open = threading.Event(), threading.Event()
        disk.before_write = self._wait

    def _wait(self) -> None:
        if threading.current_thread().name == "wal-writer":
            self.entered.set()
            assert self._open.wait(DEADLINE_S)

    def open(self) -> None:
        self._open.set()


def make(
    disk: FaultyDisk,
    state: Counter,
    options: ClusterOptions = DEFAULT,
    *,
    policy: SyncPolicy | None = None,
) -> ClusterReplicator:
    return ClusterReplicator(
        DIRECTORY,
        state,
        options,
        disk=disk,
        policy=policy or FixedPolicy(inline=True),
        housekeeper=InlineHousekeeper(),
    )


async def started(disk: FaultyDisk, state: Counter, options: ClusterOptions = DEFAULT, **more: Any) -> ClusterReplicator:
    replicator = make(disk, state, options, **more)
    await replicator.start()
    await replicator.replayed()
    return replicator


async def test_proposals_that_arrive_during_a_sync_share_the_next_one() -> None:
    """The event loop must stay responsive during the sync, because the test itself runs on it."""
    disk, state = FaultyDisk(), Counter()
    replicator = await started(disk, state, policy=FixedPolicy(inline=False))
    gate = Gate(disk)
    writes = len(disk.writes)
    first = replicator.propose(b"first")
    await until(gate.entered.is_set)
    others = [replicator.propose(b"%d" % number) for number in range(500)]
    await asyncio.sleep(0)
    assert not any(future.done() for future in (first, *others))
    gate.open()
    assert await asyncio.gather(first, *others) == list(range(1, 502))
    assert len(disk.writes) - writes == 2
    assert replicator.counters.in_thread == 3  # including the leader's first entry
    await replicator.stop()


async def test_proposals_of_one_loop_iteration_share_one_inline_sync() -> None:
    disk, state = FaultyDisk(), Counter()
    replicator = await started(disk, state)
    writes = len(disk.writes)
    assert await asyncio.gather(*[replicator.propose(b"x") for _ in range(300)]) == list(range(1, 301))
    assert len(disk.writes) - writes == 1
    assert replicator.counters.inline == 2  # including the leader's first entry
    await replicator.stop()


async def test_the_next_batch_is_synced_while_the_previous_one_is_applied() -> None:
    disk = FaultyDisk()
    second_write_began = threading.Event()
    overlapped: list[bool] = []

    class Slow(Counter):
        def apply(self, index: int, term: int, payload: bytes, hint: object | None) -> Any:
            if payload == b"1":
                overlapped.append(second_write_began.wait(DEADLINE_S))
            return super().apply(index, term, payload, hint)

    state = Slow()
    replicator = await started(disk, state, policy=FixedPolicy(inline=False))
    entered, opened = threading.Event(), threading.Event()
    count = iter(range(10))

    def before_write() -> None:
        if threading.current_thread().name == "wal-writer":
            if next(count) == 0:
                entered.set()
                assert opened.wait(DEADLINE_S)
            else:
                second_write_began.set()

    disk.before_write = before_write
    first = replicator.propose(b"1")
    await until(entered.is_set)
    second = replicator.propose(b"2")

    def flush_once() -> None:  # as the server does when it has more entries
        replicator.on_ready = lambda: None
        replicator.flush()

    replicator.on_ready = flush_once
    opened.set()
    assert (await first, await second) == (1, 2)
    assert overlapped == [True]
    await replicator.stop()


@pytest.mark.parametrize("inline", [True, False])
async def test_an_entry_submitted_from_a_callback_is_applied_after_its_predecessors(inline: bool) -> None:
    disk, state = FaultyDisk(), Counter()
    replicator = await started(disk, state, policy=FixedPolicy(inline=inline))
    last: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def answered(_: object) -> None:
        replicator.submit(b"later", None, last.set_result)
        replicator.flush()

    replicator.submit(b"1", None, answered)
    second = replicator.propose(b"2")
    assert (await second, await last) == (2, 3)
    assert state.payloads == [b"1", b"2", b"later"]
    await replicator.stop()


async def test_a_write_batch_is_limited_to_batch_bytes_max() -> None:
    disk, state = FaultyDisk(), Counter()
    replicator = await started(disk, state, options_with(MEDIUM, batch_bytes_max=800))
    writes = len(disk.writes)
    await asyncio.gather(*[replicator.propose(bytes(80)) for _ in range(25)])
    assert len(disk.writes) - writes == 3
    await asyncio.gather(*[replicator.propose(bytes(400)) for _ in range(4)])
    assert len(disk.writes) - writes == 5
    await replicator.stop()


@pytest.mark.parametrize(
    ("options", "capacity"),
    [(options_with(MEDIUM, queue_entries_max=4), 5), (options_with(MEDIUM, queue_bytes_max=320), 10)],
)
async def test_a_full_queue_refuses_proposals_until_it_drains(options: ClusterOptions, capacity: int) -> None:
    disk, state = FaultyDisk(), Counter()
    replicator = await started(disk, state, options)
    accepted = [replicator.propose(bytes(32)) for _ in range(capacity)]
    with pytest.raises(Refused) as refused:
        await replicator.propose(bytes(32))
    assert refused.value.errno == errno.EAGAIN
    await asyncio.gather(*accepted)
    assert await replicator.propose(bytes(32)) == capacity + 1
    await replicator.stop()


@pytest.mark.parametrize("inline", [True, False])
async def test_a_full_disk_refuses_a_batch_and_the_next_batch_reuses_its_indexes(inline: bool) -> None:
    disk, state = FaultyDisk(), Counter()
    replicator = await started(disk, state, policy=FixedPolicy(inline=inline))
    assert await replicator.propose(b"1") == 1
    disk.plan(1, Fault.NO_SPACE)
    lost = [replicator.propose(b"lost"), replicator.propose(b"lost too")]
    for future in lost:
        with pytest.raises(Refused) as refused:
            await future
        assert refused.value.errno == errno.ENOSPC
    assert await replicator.propose(b"2") == 2
    await replicator.stop()
    state = Counter()
    replicator = await started(disk, state)
    assert state.payloads == [b"1", b"2"]
    await replicator.stop()


@pytest.mark.parametrize("inline", [True, False])
async def test_a_failed_sync_stops_the_replicator(inline: bool) -> None:
    disk, state = FaultyDisk(), Counter()
    replicator = await started(disk, state, policy=FixedPolicy(inline=inline))
    disk.plan(1, Fault.SYNC_FAILS)
    for future in [replicator.propose(b"1"), replicator.propose(b"2")]:
        with pytest.raises(Stopped):
            await future
    assert isinstance(await replicator.failed, Stopped)
    assert state.payloads == []
    with pytest.raises(Stopped):
        await replicator.propose(b"3")
    await replicator.stop()


async def test_proposals_that_are_being_synced_fail_when_an_earlier_entry_fails_to_apply() -> None:
    disk, state = FaultyDisk(), Counter()
    replicator = await started(disk, state, policy=FixedPolicy(inline=False))
    gate = Gate(disk)
    boom = replicator.propose(b"boom")
    await until(gate.entered.is_set)
    later = replicator.propose(b"later")
    gate.open()
    for future in (boom, later):
        with pytest.raises(Stopped):
            await future
    assert "boom" in str(await replicator.failed)
    await replicator.stop()
    assert state.payloads == []


@pytest.mark.parametrize("inline", [True, False])
async def test_a_failing_callback_stops_the_replicator_and_fails_pending_proposals(inline: bool) -> None:
    replicator = await started(FaultyDisk(), Counter(), policy=FixedPolicy(inline=inline))

    def broken(_: object) -> None:
        raise ZeroDivisionError("a defect")

    replicator.submit(b"first", None, broken)
    with pytest.raises(Stopped, match="a defect"):
        await asyncio.wait_for(replicator.propose(b"second"), DEADLINE_S)
    assert "a defect" in str(replicator.failed.result())
    await replicator.stop()


async def test_replay_runs_in_bounded_batches_and_yields_to_the_event_loop() -> None:
    disk = FaultyDisk()
    replicator = await started(disk, Counter())
    await asyncio.gather(*[replicator.propose(b"%03d" % number) for number in range(100)])
    await replicator.stop()
    state = Counter()
    replicator = make(disk, state, options_with(MEDIUM, flow=Flow(handed_bytes=400)))
    observed_indexes: set[int] = set()

    async def watch() -> None:
        while True:
            observed_indexes.add(state.index_applied)
            await asyncio.sleep(0)

    watcher = asyncio.create_task(watch())
    await replicator.start()
    await replicator.replayed()
    watcher.cancel()
    assert state.payloads == [b"%03d" % number for number in range(100)]
    assert len(observed_indexes) > 5
    await replicator.stop()


async def test_a_new_log_starts_after_the_applied_index_of_the_state() -> None:
    disk = FaultyDisk()
    for last in (1000, 1002):  # in the second round, the log already exists
        replicator = await started(disk, Counter(last))
        await replicator.propose(b"x")
        assert replicator.status().index_applied == last + 2
        assert replicator.status().log_first == 1001
        await replicator.stop()


async def test_a_log_that_begins_after_the_state_is_refused() -> None:
    disk, state = FaultyDisk(), Counter()
    replicator = await started(disk, state, options_with(SMALL))
    for _ in range(100):
        await replicator.propose(b"x")
    state.index_durable = 100
    replicator.trim(100)
    first = replicator.status().log_first
    assert first > 50
    await replicator.stop()
    replicator = make(disk, Counter(20), options_with(SMALL))
    with pytest.raises(LogCorrupt, match=rf"up to 20, the log begins with {first}"):
        await replicator.start()
    replicator = await started(disk, Counter(first - 1), options_with(SMALL))
    await replicator.stop()


async def test_a_log_that_ends_before_the_state_is_refused() -> None:
    disk, state = FaultyDisk(), Counter()
    replicator = await started(disk, state)
    await replicator.propose(b"x")
    await replicator.stop()
    with pytest.raises(LogCorrupt, match="up to 5, the log ends with 2"):
        await make(disk, Counter(5)).start()


async def test_an_apply_error_during_replay_stops_the_node() -> None:
    disk = FaultyDisk()
    replicator = await started(disk, Counter())
    with pytest.raises(Stopped):
        await replicator.propose(b"boom")
    await replicator.stop()
    replicator = make(disk, Counter())
    await replicator.start()
    with pytest.raises(RuntimeError, match="boom"):
        await replicator.replayed()
    with pytest.raises(Stopped):
        await replicator.propose(b"x")
    await replicator.stop()


async def test_a_read_does_not_wait_for_a_sync_that_hangs() -> None:
    disk, state = FaultyDisk(), Counter()
    replicator = await started(disk, state, policy=FixedPolicy(inline=False))
    await replicator.propose(b"acknowledged")
    acknowledged_index, gate = state.index_applied, Gate(disk)
    hanging = replicator.propose(b"hanging")
    await until(gate.entered.is_set)
    confirmed: list[object] = []
    replicator.confirm(confirmed.append)
    gate.open()
    assert confirmed == [acknowledged_index]
    await hanging
    await replicator.stop()


@pytest.mark.parametrize("name", ["hard_state", "peers"])
async def test_a_single_server_starts_after_deleting_a_damaged_vote_or_peers_file(name: str) -> None:
    disk, state = FaultyDisk(), Counter()
    replicator = await started(disk, Counter())
    await replicator.propose(b"kept")
    term = replicator.status().term
    await replicator.stop()
    atomic_file.replace(disk, DIRECTORY, name, b"damaged")
    with pytest.raises(LogCorrupt, match="On a single server, delete only this file"):
        await make(disk, Counter()).start()
    disk.remove(f"{DIRECTORY}/{name}")
    replicator = await started(disk, state)
    assert state.payloads == [b"kept"]
    assert replicator.status().term > term
    await replicator.stop()


async def test_the_error_for_a_stale_hard_state_advises_deleting_only_that_file() -> None:
    disk = FaultyDisk()
    await (await started(disk, Counter())).stop()
    old_copy = atomic_file.load(disk, DIRECTORY, "hard_state", 4096)
    assert old_copy is not None
    await (await started(disk, Counter())).stop()
    atomic_file.replace(disk, DIRECTORY, "hard_state", old_copy)
    with pytest.raises(LogCorrupt, match="Delete only the file hard_state"):
        await make(disk, Counter()).start()


async def test_a_node_that_lost_its_membership_file_does_not_start_as_a_single_server() -> None:
    """The directory may belong to a node of a larger cluster, whose log is empty after it has installed a state image."""
    disk, state = FaultyDisk(), Counter()
    await (await started(disk, state)).stop()
    for name in disk.list(f"{DIRECTORY}/wal"):
        disk.remove(f"{DIRECTORY}/wal/{name}")
    disk.remove(f"{DIRECTORY}/base")
    with pytest.raises(LogCorrupt, match="members of the cluster is missing"):
        await make(disk, state).start()
    assert "base" not in disk.list(DIRECTORY)


async def test_a_single_server_leads_without_opening_a_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.socket", None)
    replicator = await started(FaultyDisk(), Counter())
    monkeypatch.undo()
    assert replicator.leading
    await replicator.stop()


async def test_starting_on_a_full_disk_fails_without_losing_entries() -> None:
    disk, state = FaultyDisk(), Counter()
    replicator = await started(disk, Counter())
    await replicator.propose(b"kept")
    await replicator.stop()
    replicator = make(disk, Counter())
    await replicator.start()
    disk.plan(1, Fault.NO_SPACE)
    with pytest.raises(Refused, match="free some space"):
        await replicator.replayed()
    await replicator.stop()
    await (await started(disk, state)).stop()
    assert state.payloads == [b"kept"]


async def test_the_data_directory_is_locked_until_the_replicator_stops() -> None:
    disk = FaultyDisk()
    replicator = await started(disk, Counter())
    with pytest.raises(OSError, match="in use") as error:
        await make(disk, Counter()).start()
    assert error.value.errno == errno.EBUSY
    await replicator.stop()
    restarted = await started(disk, Counter())
    await restarted.stop()


async def test_the_log_uses_small_segments_if_a_full_size_segment_does_not_fit() -> None:
    disk = FaultyDisk()
    replicator = ClusterReplicator(
        DIRECTORY,
        Counter(),
        options_with(WalOptions(segment_bytes=512 << 10, first_segment_bytes=256 << 10, room=Mock())),
        disk=disk,
        policy=FixedPolicy(inline=True),
        housekeeper=InlineHousekeeper(),
    )

    def no_space(fd: int, size: int) -> None:
        if size == 512 << 10:
            raise OSError(errno.ENOSPC, "no space left on device")
        allocate(fd, size)

    allocate, disk.allocate = disk.allocate, no_space  # type: ignore[method-assign]
    await replicator.start()
    await replicator.replayed()
    assert [await replicator.propose(bytes(100 << 10)) for _ in range(6)] == [1, 2, 3, 4, 5, 6]
    await replicator.stop()


def test_creating_an_identity_is_atomic_across_a_power_loss() -> None:
    for changes in range(1, 8):
        disk = FaultyDisk()
        disk.plan(changes, Fault.POWER)
        try:
            created = load_or_create(disk, DIRECTORY)
        except PowerLoss:
            created = None
        for seed in range(10):
            later = load_or_create(disk.rebooted(random.Random(seed)), DIRECTORY)
            assert created in (None, later)
    assert created is not None
    assert load_or_create(disk, DIRECTORY) == created
    assert created.node_id != created.cluster_id
    assert len(created.owner) == 16


@pytest.mark.parametrize(
    "content", [b"", b"{}", b"[]", b"\xff", b'{"format": 1, "cluster_id": "x", "node_id": "y"}', b'{"format": 9}']
)
def test_an_identity_that_cannot_be_read_is_refused(content: bytes) -> None:
    disk = FaultyDisk()
    fd = disk.open(f"{DIRECTORY}/identity.json", create=True)
    disk.write_durable(fd, content, 0)
    with pytest.raises(LogCorrupt, match=r"identity\.json"):
        load_or_create(disk, DIRECTORY)
