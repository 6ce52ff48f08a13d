"""Compare a node's changelog with a list of the applied entries.

Despite checkpoints, power losses, full disks, installed state images and trims, a reader gets either exactly the records after
its position, or an error with the first retained index.
"""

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

BYTES_MAX = 1 << 18  # each file gets an eighth of this, but at least 64 KiB


@pytest.fixture(autouse=True)
def _small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.metaserver.changelog.segments.BLOCKS_MAX", 6)  # so that files are often full, and merged


class Node:
    """A changelog on a faulty disk, with the applied and durable positions that stand in for a node's state."""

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
        """Return the index, payload and digest of every record after index `after`."""

        async def read_all() -> list[tuple[int, bytes, bytes]]:
            entries, position, position_digest = [], after, digest
            while (piece := await self.log.read(position, position_digest)) is not None:
                records = piece.decode().records
                assert (records[0].index, records[-1].index) == (piece.first, piece.last.index)
                entries += [(record.index, record.payload, record.digest) for record in records]
                position, position_digest = piece.last
            return entries

        return asyncio.run(read_all())

    def files(self) -> tuple[ChangelogSegment, ...]:
        """Return the segments that a restart would find on the disk."""
        segments = Segments(self.disk.killed(), "/changelog", self.bytes_max)
        segments.open(self.durable)
        return segments.all

    def expected(self, after: int) -> list[tuple[int, bytes, bytes]]:
        return [record for record in self.history if record[0] > after]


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
        """Install a state image that is ahead of this node."""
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
            records = node.read(after)
        except Trimmed as error:
            first = error.first
            assert first > after
            after, records = first - 1, node.read(first - 1)
        assert records == node.expected(after)

    @invariant()
    def advertised_records_are_readable(self) -> None:
        node = self.node
        first = node.log.first
        assert node.read(first - 1) == node.expected(first - 1)
        assert node.log.last == node.applied


@pytest.mark.budget(full_s=10)
def test_random_changelog_operations_match_the_model(budget: Budget) -> None:
    budget.run_machine(ChangelogMachine, steps=25)


def test_reading_the_changelog_with_a_wrong_digest_is_refused() -> None:
    node = Node()
    for number in range(5):
        node.apply(b"%d" % number)
    for _ in range(2):
        assert node.read(3, node.history[2][2]) == node.expected(3)
        with pytest.raises(OtherHistory):
            node.read(3, bytes(16))
        with pytest.raises(OtherHistory):
            node.read(5, bytes(16))
        assert node.read(7, bytes(16)) == []  # the node has not reached index 7, so it cannot check the digest
        node.checkpoint()


def test_old_changelog_files_are_trimmed_at_the_size_limit() -> None:
    node = Node(bytes_max=1 << 19)
    for _ in range(40):
        node.apply(random.Random(1).randbytes(50_000))
        node.checkpoint()
    assert node.log.size < 700_000
    assert 20 < node.log.first < 40
    with pytest.raises(Trimmed, match=f"begins with {node.log.first}"):
        node.read(0)


def test_old_records_are_trimmed_after_the_retention_time() -> None:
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


def test_small_changelog_blocks_are_merged() -> None:
    node = Node()
    for number in range(40):
        node.apply(b"%d" % number)
        node.checkpoint()
    blocks = [len(segment.blocks) for segment in node.files()]
    assert blocks[:-1] == [1] * (len(blocks) - 1)
    assert node.read(0) == node.expected(0)
    node.restart(node.disk.killed())
    assert (node.log.first, node.read(17)) == (1, node.expected(17))


def test_a_flipped_bit_is_detected_and_loses_only_its_own_block() -> None:
    """The error names the records of the damaged block. Later records stay readable, also after a restart."""
    node = Node()
    for number in range(3):
        node.apply(b"%d" % number * 100)
        node.checkpoint()
    blocks = node.files()[0].blocks
    [path] = [path for path in node.disk.names if path.endswith(".records")]
    file = node.disk.names[path]
    offset = blocks[1].offset + blocks[1].block.total - 1
    for copy in (file.cached, file.durable):
        copy[offset] ^= 1
    assert node.read(2) == node.expected(2)
    with pytest.raises(block.Damaged, match="from 2 to 2"):
        node.read(1)
    node.restart(node.disk.killed())
    assert node.read(2) == node.expected(2)


def test_after_a_corrupt_block_header_the_changelog_restarts_in_a_new_file() -> None:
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
    """A nearly full disk, on which removing a file frees only enough space for the header of a new one."""

    refusals = 0

    def write_durable(self, fd: int, data: bytes, offset: int) -> None:
        if offset or len(data) > block.SEGMENT_HEAD_BYTES:
            self.refusals += 1
            assert self.refusals < 100, "the records are tried forever"
            raise OSError(errno.ENOSPC, "no space left on device")
        super().write_durable(fd, data, offset)


def test_changelog_records_are_dropped_if_only_a_file_header_fits_on_the_disk() -> None:
    node = Node(HeadsOnly())
    node.apply(b"x" * 100)
    node.checkpoint()
    node.apply(b"next")
    with pytest.raises(Trimmed) as caught:
        node.read(0)
    assert caught.value.first == 2
    assert node.read(1) == node.expected(1)


def test_a_failed_sync_is_not_treated_as_a_full_disk() -> None:
    node = Node()
    node.apply(b"x")
    node.disk.plan(1, Fault.SYNC_FAILS)
    with pytest.raises(StoreError, match="cannot be written"):
        node.checkpoint()


def test_incompressible_blocks_are_stored_uncompressed() -> None:
    noise = random.Random(1).randbytes(100_000)
    assert block.deflate(noise) == (noise, False)
    packed, deflated = block.deflate(b"name" * 1000)
    assert deflated
    assert block.inflate(packed, 4000) == b"name" * 1000
    for size in (3999, 4001, 0):
        with pytest.raises(block.Damaged):
            block.inflate(packed, size)
