"""The changelog of a node is compared with a list of the applied entries. Through checkpoints, power losses, full disks,
installed state images and trims, a reader gets exactly what follows its position, or the first index that is kept."""

from __future__ import annotations

import asyncio
import errno
import random
from hashlib import blake2b

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from keelfs.metaserver.changelog import block
from keelfs.metaserver.changelog.block import START, Point
from keelfs.metaserver.changelog.log import Changelog, OtherHistory
from keelfs.metaserver.changelog.segments import ChangelogSegment, Segments, Trimmed
from keelfs.metaserver.store.errors import StoreError
from tests.kit.budget import Budget
from tests.kit.servers.faulty_disk import Fault, FaultyDisk, PowerLoss

BYTES_MAX = 1 << 18  # of files that are an eighth of it, 64 KiB at least


@pytest.fixture(autouse=True)
def _small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.metaserver.changelog.segments.BLOCKS_MAX", 6)  # so that files are often full, and merged


class Node:
    """A changelog over a disk, and the state in its place: how far it is applied, how far it is durable."""

    def __init__(self, disk: FaultyDisk | None = None, bytes_max: int = BYTES_MAX) -> None:
        self.disk = disk or FaultyDisk()
        self.bytes_max = bytes_max
        self.history: list[tuple[int, bytes, bytes]] = []  # index, payload, digest of every record there ever was
        self.applied = self.durable = START
        self.open()

    def open(self) -> None:
        self.log = Changelog(self.disk, "/changelog", bytes_max=self.bytes_max, clock_ns=lambda: 0)
        self.log.open(self.durable, ())
        self.applied = self.durable
        for index, payload, digest in self.history:
            if index > self.durable.index:
                self._append(index, payload, digest)

    def apply(self, payload: bytes, skipped: int = 0) -> None:
        index = max(self.applied.index, self.history[-1][0] if self.history else 0) + 1 + skipped
        digest = blake2b(self.applied.digest + payload, digest_size=16).digest()
        self.history.append((index, payload, digest))
        self._append(index, payload, digest)

    def _append(self, index: int, payload: bytes, digest: bytes) -> None:
        self.log.append(index, 1, index, payload, (), (), digest)
        self.applied = Point(index, digest)

    def checkpoint(self) -> None:
        self.log.freeze()
        frozen = self.applied
        self.log.write()
        self.log.written()
        self.durable = frozen

    def restart(self, disk: FaultyDisk) -> None:
        self.disk = disk
        self.open()

    def read(self, after: int, digest: bytes = b"") -> list[tuple[int, bytes, bytes]]:
        """Everything behind `after`, piece by piece."""

        async def all_of_it() -> list[tuple[int, bytes, bytes]]:
            found, at, known = [], after, digest
            while (piece := await self.log.read(at, known)) is not None:
                records = piece.decode().records
                assert (records[0].index, records[-1].index) == (piece.first, piece.last.index)
                found += [(one.index, one.payload, one.digest) for one in records]
                at, known = piece.last
            return found

        return asyncio.run(all_of_it())

    def files(self) -> tuple[ChangelogSegment, ...]:
        """What a restart would find on the disk."""
        found = Segments(self.disk.killed(), "/changelog", self.bytes_max)
        found.open(self.durable)
        return found.all

    def expected(self, after: int) -> list[tuple[int, bytes, bytes]]:
        return [one for one in self.history if one[0] > after]


class ChangelogMachine(RuleBasedStateMachine):
    @initialize(seed=st.integers(0, 2**32))
    def begin(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.node = Node()

    @rule(count=st.integers(1, 30), size=st.sampled_from((0, 10, 5000)), skipped=st.integers(0, 2))
    def apply(self, count: int, size: int, skipped: int) -> None:
        for _ in range(count):
            self.node.apply(self.random.randbytes(size), skipped)

    @rule()
    def checkpoint(self) -> None:
        self.node.checkpoint()

    @rule(changes=st.integers(1, 6), fault=st.sampled_from((Fault.POWER, Fault.NO_SPACE)))
    def checkpoint_on_a_bad_disk(self, changes: int, fault: Fault) -> None:
        node = self.node
        node.disk.plan(changes, fault)
        try:
            node.checkpoint()
        except PowerLoss:
            node.restart(node.disk.rebooted(self.random))
        node.disk.plan(0, fault)

    @rule(power=st.booleans())
    def die(self, power: bool) -> None:
        node = self.node
        node.restart(node.disk.rebooted(self.random) if power else node.disk.killed())

    @rule()
    def install_an_image(self) -> None:
        """Of a state that is further than this node."""
        node = self.node
        digest = self.random.randbytes(16)
        node.applied = node.durable = Point(node.applied.index + 5, digest)
        node.history.append((node.applied.index, b"what led to it", digest))
        node.log.restart(node.durable, ())

    @rule(part=st.floats(0, 1))
    def read(self, part: float) -> None:
        node = self.node
        after = int(part * node.applied.index)
        try:
            found = node.read(after)
        except Trimmed as error:
            first = error.first
            assert first > after
            after, found = first - 1, node.read(first - 1)
        assert found == node.expected(after)

    @invariant()
    def what_is_said_to_be_there_is_there(self) -> None:
        node = self.node
        first = node.log.first
        assert node.read(first - 1) == node.expected(first - 1)
        assert node.log.last == node.applied


@pytest.mark.budget(full_s=10)
def test_random_changelog_operations_match_the_model(budget: Budget) -> None:
    budget.run_machine(ChangelogMachine, steps=25)


def test_a_reader_of_another_history_is_told() -> None:
    node = Node()
    for number in range(5):
        node.apply(b"%d" % number)
    for _ in range(2):
        assert node.read(3, node.history[2][2]) == node.expected(3)
        with pytest.raises(OtherHistory):
            node.read(3, bytes(16))
        with pytest.raises(OtherHistory):
            node.read(5, bytes(16))
        assert node.read(7, bytes(16)) == []  # this node has not come so far: nobody knows
        node.checkpoint()


def test_old_files_go_when_there_is_too_much() -> None:
    node = Node(bytes_max=1 << 19)
    for _ in range(40):
        node.apply(random.Random(1).randbytes(50_000))
        node.checkpoint()
    assert node.log.size < 700_000
    assert 20 < node.log.first < 40
    with pytest.raises(Trimmed, match=f"begins with {node.log.first}"):
        node.read(0)


def test_old_records_go_when_their_time_is_over() -> None:
    now = [0]
    log = Changelog(FaultyDisk(), "/changelog", bytes_max=1 << 30, keep_s=80, clock_ns=lambda: now[0])
    log.open(START, ())
    for second in range(1, 200):
        now[0] = second * 10**9
        log.append(second, 1, now[0], b"x", (), (), b"%016d" % second)
        log.freeze()
        log.write()
        log.written()
    assert 199 - 80 - 11 <= log.first <= 199 - 80 + 1


def test_many_small_blocks_become_few() -> None:
    node = Node()
    for number in range(40):
        node.apply(b"%d" % number)
        node.checkpoint()
    blocks = [len(segment.blocks) for segment in node.files()]
    assert blocks[:-1] == [1] * (len(blocks) - 1)
    assert node.read(0) == node.expected(0)
    node.restart(node.disk.killed())
    assert (node.log.first, node.read(17)) == (1, node.expected(17))


def test_a_flipped_bit_is_noticed_and_costs_no_more_than_it_must() -> None:
    """Of the records of one block the reader is told; a later restart finds everything else."""
    node = Node()
    for number in range(3):
        node.apply(b"%d" % number * 100)
        node.checkpoint()
    blocks = node.files()[0].blocks
    [path] = [path for path in node.disk.names if path.endswith(".records")]
    file = node.disk.names[path]
    at = blocks[1].offset + blocks[1].block.total - 1
    for copy in (file.cached, file.durable):
        copy[at] ^= 1
    assert node.read(2) == node.expected(2)
    with pytest.raises(block.Damaged, match="from 2 to 2"):
        node.read(1)
    node.restart(node.disk.killed())
    assert node.read(2) == node.expected(2)


def test_damage_of_a_head_ends_the_file_there_and_a_new_one_begins() -> None:
    node = Node()
    for number in range(3):
        node.apply(b"%d" % number * 100)
        node.checkpoint()
    offset = node.files()[0].blocks[1].offset
    [path] = [path for path in node.disk.names if path.endswith(".records")]
    for copy in (node.disk.names[path].cached, node.disk.names[path].durable):
        copy[offset + 20] ^= 1
    node.restart(node.disk.killed())
    assert node.log.first == 4
    node.apply(b"next")
    assert node.read(3) == node.expected(3)
    with pytest.raises(Trimmed) as caught:
        node.read(0)
    assert caught.value.first == 4


class HeadsOnly(FaultyDisk):
    """Room for the head of a file is all that a removed file leaves."""

    refusals = 0

    def write_durable(self, fd: int, data: bytes, offset: int) -> None:
        if offset or len(data) > block.SEGMENT_HEAD_BYTES:
            self.refusals += 1
            assert self.refusals < 100, "the records are tried forever"
            raise OSError(errno.ENOSPC, "no space left on device")
        super().write_durable(fd, data, offset)


def test_records_are_given_up_when_a_file_has_room_for_its_head_alone() -> None:
    node = Node(HeadsOnly())
    node.apply(b"x" * 100)
    node.checkpoint()
    node.apply(b"next")
    with pytest.raises(Trimmed) as caught:
        node.read(0)
    assert caught.value.first == 2
    assert node.read(1) == node.expected(1)


def test_a_failed_sync_is_no_full_disk() -> None:
    node = Node()
    node.apply(b"x")
    node.disk.plan(1, Fault.SYNC_FAILS)
    with pytest.raises(StoreError, match="cannot be written"):
        node.checkpoint()


def test_contents_that_cannot_be_deflated_are_kept_as_they_are() -> None:
    noise = random.Random(1).randbytes(100_000)
    assert block.deflate(noise) == (noise, False)
    packed, deflated = block.deflate(b"name" * 1000)
    assert deflated
    assert block.inflate(packed, 4000) == b"name" * 1000
    for size in (3999, 4001, 0):
        with pytest.raises(block.Damaged):
            block.inflate(packed, size)
