"""The log's interface: synced entries are there after reopening, and truncate, trim and reset work."""

from __future__ import annotations

import errno
import random
from pathlib import Path

import pytest

from keelfs.raft.errors import LogCorrupt, Refused, Stopped
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.record import PAYLOAD_MAX, LogEntry, record_size
from keelfs.raft.log.segment import FIRST_RECORD
from keelfs.raft.log.wal import Wal, WalOptions
from tests.kit.servers.faulty_disk import Fault, FaultyDisk, InlineHousekeeper, PowerLoss

DIRECTORY = "/wal"
SMALL = WalOptions(segment_bytes=FIRST_RECORD + 512, first_segment_bytes=FIRST_RECORD + 512)


def opened(disk: FaultyDisk, options: WalOptions = SMALL, owner: bytes = bytes(16)) -> Wal:
    return Wal.open(DIRECTORY, options, disk=disk, owner=owner, housekeeper=InlineHousekeeper())


def entry(index: int, term: int = 1, size: int = 40) -> LogEntry:
    return LogEntry(index, term, (b"%d/%d." % (index, term) * size)[:size])


def fill(wal: Wal, count: int, term: int = 1, size: int = 40) -> list[LogEntry]:
    """Append and sync one by one."""
    entries = [entry(index, term, size) for index in range(wal.last_index + 1, wal.last_index + 1 + count)]
    for log_entry in entries:
        wal.append([log_entry])
        wal.sync()
    return entries


def contents(wal: Wal) -> list[LogEntry]:
    return wal.read(wal.first_index, wal.last_index) if wal.last_index >= wal.first_index else []


def segments(disk: FaultyDisk) -> list[str]:
    return sorted(name for name in disk.list(DIRECTORY) if name.endswith(".wal"))


def test_a_new_log_is_empty() -> None:
    wal = opened(FaultyDisk())
    assert (wal.first_index, wal.last_index, wal.durable_index, wal.size_bytes) == (1, 0, 0, 0)
    assert wal.sync() == 0
    assert wal.term_at(0) == 0


def test_synced_entries_survive_reopening(tmp_path: Path) -> None:
    """Uses the real file system and several segments, with empty payloads and payloads of every alignment."""
    options = WalOptions(segment_bytes=FIRST_RECORD + 4096, first_segment_bytes=FIRST_RECORD + 2048)
    wal = Wal.open(tmp_path / "wal", options)
    entries = [entry(i, 1 + i // 50, i % 97) for i in range(1, 301)]
    for start in range(0, 300, 7):
        wal.append(entries[start : start + 7])
        wal.sync()
    wal.append([entry(301)])
    wal.close()
    wal = Wal.open(tmp_path / "wal", options)
    assert contents(wal) == entries
    assert wal.durable_index == 300
    assert wal.size_bytes == sum(record_size(len(log_entry.payload)) for log_entry in entries)
    wal.close()


def test_unsynced_entries_are_readable_but_are_lost_when_the_wal_is_reopened() -> None:
    disk = FaultyDisk()
    wal = opened(disk)
    first = fill(wal, 3)
    more = [entry(4), entry(5)]
    wal.append(more)
    assert contents(wal) == [*first, *more]
    assert (wal.last_index, wal.durable_index, wal.term_at(5)) == (5, 3, 1)
    wal.close()
    assert contents(opened(disk)) == first


def test_read_respects_its_byte_limit_but_returns_at_least_one_entry() -> None:
    wal = opened(FaultyDisk())
    fill(wal, 30)
    record_bytes = record_size(40)
    for first in range(1, 31):
        assert [log_entry.index for log_entry in wal.read(first, 30, 0)] == [first]
        three_indexes = list(range(first, min(first + 3, 31)))
        assert [log_entry.index for log_entry in wal.read(first, 30, 3 * record_bytes)] == three_indexes
        assert [log_entry.index for log_entry in wal.read(first, 30, 4 * record_bytes - 1)] == three_indexes
    with pytest.raises(ValueError, match="not in the log"):
        wal.read(0, 3)
    with pytest.raises(ValueError, match="not in the log"):
        wal.read(30, 31)


def test_append_refuses_an_index_gap_and_an_oversized_entry() -> None:
    wal = opened(FaultyDisk())
    with pytest.raises(ValueError, match="does not continue"):
        wal.append([entry(2)])
    with pytest.raises(Refused) as refused:
        wal.append([LogEntry(1, 1, bytes(PAYLOAD_MAX + 1))])
    assert refused.value.errno == errno.EFBIG
    assert wal.last_index == 0


def test_the_largest_entry_fits_whatever_the_segment_size() -> None:
    disk = FaultyDisk()
    wal = opened(disk)
    fill(wal, 1)
    big = LogEntry(2, 1, bytes(range(256)) * (PAYLOAD_MAX // 256))
    wal.append([big])
    wal.sync()
    after = fill(wal, 1)
    wal.close()
    wal = opened(disk)
    assert wal.read(2, 3) == [big, *after]


def test_trim_removes_whole_segments_and_recycles_one() -> None:
    disk = FaultyDisk()
    wal = opened(disk)
    entries = fill(wal, 40)
    names = segments(disk)
    assert len(names) > 4
    wal.trim(20)
    assert 1 < wal.first_index <= 21
    assert contents(wal) == entries[wal.first_index - 1 :]
    before = wal.first_index
    wal.trim(3)
    assert wal.first_index == before
    wal.trim(1000)
    assert len(segments(disk)) == 1
    assert wal.last_index == 40
    more = fill(wal, 40)
    first = wal.first_index
    wal.close()
    wal = opened(disk)
    assert contents(wal) == [*entries, *more][first - 1 :]


def test_a_recycled_segment_does_not_expose_its_old_records() -> None:
    """The log alternates between two files, whose tails still contain records from their previous use."""
    disk = FaultyDisk()
    size = 8 * FIRST_RECORD
    wal = opened(disk, WalOptions(segment_bytes=size, first_segment_bytes=size))
    for _ in range(150):
        fill(wal, 1, size=1000)
        wal.trim(wal.last_index)
        first, last = wal.first_index, wal.last_index
        reopened = opened(disk.killed())
        assert (reopened.first_index, reopened.last_index) == (first, last)
        assert contents(reopened) == [entry(index, 1, 1000) for index in range(first, last + 1)]
    assert len(disk.names) <= 2
    assert max(int(name.removesuffix(".spare")) for name in disk.list(DIRECTORY) if name.endswith(".spare")) > 2
    assert sum(1 for _, offset, count in disk.writes if offset == 0 and count == size) == 2, (
        "two files were ever filled with zeros"
    )


def test_a_recycled_segment_does_not_resurrect_truncated_entries() -> None:
    """The file of a truncated segment is reused at the same position in the log.

    Its old records have the right indexes, sizes and offsets, so only their tags identify them as stale.
    """
    disk = FaultyDisk()
    wal = opened(disk)
    fill(wal, 6)
    old = next(file for path, file in disk.names.items() if path.endswith(".wal"))
    for term in (2, 3, 4, 5):
        wal.truncate_suffix(0)
        assert contents(opened(disk.killed())) == []
        entries = fill(wal, 2, term=term)
        assert contents(opened(disk.killed())) == entries
        fill(wal, 4, term=term)
    assert any(file is old for file in disk.names.values()), "the first file is still in use"


def test_a_segment_left_by_a_killed_process_is_made_durable_before_use() -> None:
    """The process dies after it renames the new segment, but before it syncs the directory.

    The next process sees the cached name and acknowledges entries in that segment. Then the power fails.
    """
    disk = FaultyDisk()
    wal = opened(disk)
    fill(wal, 6)
    disk.plan(3, Fault.POWER)  # the changes are: write the header, rename, sync the directory
    with pytest.raises(PowerLoss):
        wal.truncate_suffix(4)
    disk = disk.killed()
    wal = opened(disk)
    entries = [*contents(wal), *fill(wal, 1, term=2)]
    assert len(entries) == 5
    for seed in range(10):
        copy = disk.killed()
        assert contents(opened(copy.rebooted(random.Random(seed)))) == entries


@pytest.mark.parametrize("cut", range(21))
def test_truncate_suffix_permanently_removes_the_later_entries(cut: int) -> None:
    disk = FaultyDisk()
    wal = opened(disk)
    entries = fill(wal, 20)[:cut]
    wal.truncate_suffix(cut)
    assert (wal.last_index, wal.durable_index) == (cut, cut)
    assert contents(wal) == entries
    wal.close()
    wal = opened(disk)
    assert contents(wal) == entries
    new = fill(wal, 3, term=2)  # the same sizes as the old ones: only the tag tells them apart
    wal.close()
    wal = opened(disk)
    assert contents(wal) == [*entries, *new]
    assert wal.term_at(cut) == (1 if cut else 0)


def test_truncate_suffix_of_unsynced_entries_writes_nothing() -> None:
    disk = FaultyDisk()
    wal = opened(disk)
    entries = fill(wal, 2)
    wal.append([entry(3), entry(4), entry(5)])
    writes = len(disk.writes)
    wal.truncate_suffix(3)
    assert contents(wal) == [*entries, entry(3)]
    assert len(disk.writes) == writes
    wal.sync()
    wal.truncate_suffix(3)
    assert len(segments(disk)) == 1


def test_after_reset_the_log_continues_from_the_given_index_and_term() -> None:
    disk = FaultyDisk()
    wal = opened(disk)
    fill(wal, 20)
    wal.reset(1000, 7)
    assert (wal.first_index, wal.last_index, wal.term_at(1000)) == (1001, 1000, 7)
    new = fill(wal, 20, term=8)
    wal.close()
    wal = opened(disk)
    assert contents(wal) == new
    assert wal.term_at(1000) == 7


def test_a_wal_directory_in_use_is_refused(tmp_path: Path) -> None:
    wal = Wal.open(tmp_path / "wal", SMALL)
    with pytest.raises(OSError, match="in use by another process") as error:
        Wal.open(tmp_path / "wal", SMALL)
    assert error.value.errno == errno.EBUSY
    wal.close()
    Wal.open(tmp_path / "wal", SMALL).close()


def test_the_log_of_another_node_is_refused() -> None:
    disk = FaultyDisk()
    opened(disk, owner=b"a" * 16).close()
    with pytest.raises(LogCorrupt, match="another node"):
        opened(disk, owner=b"b" * 16)
    opened(disk, owner=b"a" * 16).close()


@pytest.mark.parametrize("part", [0.0, 0.1, 0.5, 0.9, 1.0])
def test_a_full_disk_refuses_the_whole_batch_and_later_writes_succeed(part: float) -> None:
    disk = FaultyDisk()
    wal = opened(disk)
    entries = fill(wal, 2)
    disk.plan(1, Fault.NO_SPACE, part)
    wal.append([entry(3), entry(4)])
    with pytest.raises(Refused) as refused:
        wal.sync()
    assert refused.value.errno == errno.ENOSPC
    assert (wal.last_index, wal.durable_index) == (2, 2)
    assert contents(opened(disk.killed())) == entries
    new = fill(wal, 3, term=2)
    wal.close()
    assert contents(opened(disk)) == [*entries, *new]


def test_the_wal_reports_low_space_before_it_refuses_entries() -> None:
    """Allocation fails: the current segment and the spare still take entries, then the log refuses."""
    disk = FaultyDisk()
    wal = opened(disk)
    entries = fill(wal, 6)

    def no_space(fd: int, size: int) -> None:
        raise OSError(errno.ENOSPC, "no space left on device")

    allocate, disk.allocate = disk.allocate, no_space  # type: ignore[method-assign]
    warned_at = 0
    with pytest.raises(Refused):  # noqa: PT012 (which of them is refused depends on the format)
        for _ in range(1000):
            entries += fill(wal, 1)
            warned_at = warned_at or (wal.space_low and len(entries)) or 0
    assert 6 < warned_at < len(entries) - 3
    assert (wal.last_index, wal.durable_index) == (len(entries), len(entries))
    disk.allocate = allocate  # type: ignore[method-assign]
    entries += fill(wal, 10)
    wal.close()
    assert contents(opened(disk)) == entries


def test_a_failed_sync_stops_the_log_and_is_never_tried_again() -> None:
    disk = FaultyDisk()
    wal = opened(disk)
    entries = fill(wal, 2)
    disk.plan(1, Fault.SYNC_FAILS)
    wal.append([entry(3)])
    with pytest.raises(Stopped):
        wal.sync()
    writes = len(disk.writes)
    for call in (wal.sync, lambda: wal.append([entry(4)]), lambda: wal.truncate_suffix(1)):
        with pytest.raises(Stopped):
            call()
    assert len(disk.writes) == writes
    wal.close()
    assert contents(opened(disk)) in (entries, [*entries, entry(3)])


def test_an_entry_found_only_in_the_page_cache_is_made_durable_at_open() -> None:
    """After a failed sync, the next process reads the entry from the page cache. A later power loss must not lose it."""
    disk = FaultyDisk()
    wal = opened(disk)
    fill(wal, 2)
    disk.plan(1, Fault.SYNC_FAILS)
    wal.append([entry(3)])
    with pytest.raises(Stopped):
        wal.sync()
    disk = disk.killed()
    wal = opened(disk)
    recovered = contents(wal)
    file = next(file for path, file in disk.names.items() if path.endswith(".wal"))
    assert file.durable == file.cached
    assert recovered == [entry(1), entry(2), entry(3)]


def test_without_rwf_dsync_the_write_is_followed_by_fdatasync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def unsupported(*_: object) -> int:
        raise OSError(errno.EOPNOTSUPP, "not supported")

    synced: list[int] = []
    monkeypatch.setattr("os.pwritev", unsupported)
    monkeypatch.setattr("os.fdatasync", synced.append)
    disk = RealDisk()
    fd = disk.open(str(tmp_path / "file"), create=True)
    disk.write_durable(fd, b"hello", 3)
    disk.write_durable(fd, b"again", 8)
    assert synced == [fd, fd]
    assert disk.read(fd, 100, 0) == b"\0\0\0helloagain"
    disk.close(fd)


def test_the_spare_segment_is_zeroed_before_it_is_needed() -> None:
    disk = FaultyDisk()
    size = 16 * FIRST_RECORD
    wal = opened(disk, WalOptions(segment_bytes=size, first_segment_bytes=size))
    fill(wal, 1)
    assert len(disk.names) == 1
    fill(wal, 4, size=4000)
    spare = next(path for path in disk.names if path.endswith(".spare"))
    assert sum(count for path, _, count in disk.writes if path == spare) == size
