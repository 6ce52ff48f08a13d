"""State image files: every bit counts, a crash leaves a whole file or none, and what was received is not asked for twice."""

from __future__ import annotations

import errno
import random
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from keelfs.raft.consensus.messages import ImageMeta
from keelfs.raft.image.file import (
    CHUNK_MAX,
    FILE_MAX,
    PIECE_MAX,
    ImageCancelled,
    ImageDamaged,
    ImageHeader,
    ImageReader,
    IncomingImage,
    file_name,
    sweep,
    write,
)
from keelfs.raft.log.disk import Disk, RealDisk
from keelfs.raft.membership import Member, Membership
from tests.kit.budget import Budget
from tests.kit.servers.faulty_disk import Fault, FaultyDisk, PowerLoss

pytestmark = pytest.mark.full

MEMBERS = tuple(
    Member(f"n{n}", f"00000000-0000-4000-8000-00000000000{n}", f"10.0.0.{n}:1", f"10.0.0.{n}:2", f"10.0.0.{n}:3", n < 3)
    for n in (1, 2, 3)
)
HEADER = ImageHeader("c" * 36, 1000, 7, Membership(MEMBERS, 12), b"d" * 16, "n1", 1_700_000_000_000_000_000)
CHUNKS = [b"first", b"x" * 3000, b"third" * 40]
DIRECTORY = "/images"
PATH = f"{DIRECTORY}/{file_name(1000, 7)}"


def read_all(disk: Disk, path: str) -> tuple[ImageHeader, list[bytes], bytes]:
    with ImageReader(disk, path) as reader:
        return reader.header, list(reader.chunks()), reader.checksum


def bytes_of(disk: FaultyDisk, path: str) -> bytes:
    return bytes(disk.names[path].cached)


def holding(data: bytes) -> FaultyDisk:
    """A disk with a file of these bytes."""
    disk = FaultyDisk()
    disk.write_durable(disk.open(PATH, create=True), data, 0)
    return disk


@pytest.fixture(scope="module")
def image() -> bytes:
    disk = FaultyDisk()
    write(disk, PATH, HEADER, CHUNKS)
    return bytes_of(disk, PATH)


def test_what_is_written_is_read(tmp_path: Path) -> None:
    disk = RealDisk()
    big = [bytes([n]) * CHUNK_MAX for n in range(5)]
    info = write(disk, path := str(tmp_path / "a.image"), HEADER, [*CHUNKS, *big])
    assert read_all(disk, path) == (HEADER, [*CHUNKS, *big], info.checksum)
    assert (info.index, info.term, info.size) == (1000, 7, (tmp_path / "a.image").stat().st_size)
    assert [path.name for path in tmp_path.iterdir()] == ["a.image"]


def test_a_state_without_chunks_and_a_cluster_without_members() -> None:
    disk = FaultyDisk()
    header = replace(HEADER, membership=Membership(), digest=b"", cluster_id="", creator="")
    info = write(disk, PATH, header, [])
    assert read_all(disk, PATH) == (header, [], info.checksum)


def test_every_flipped_bit_is_noticed(image: bytes) -> None:
    for at in range(len(image)):
        for bit in {at % 8, 7} if at < 400 else {at % 8}:
            damaged = bytearray(image)
            damaged[at] ^= 1 << bit
            with pytest.raises(ImageDamaged) as error:
                read_all(holding(bytes(damaged)), PATH)
            assert 0 <= error.value.offset <= len(image)


def test_a_chunk_is_not_given_out_before_it_is_known_to_be_intact(image: bytes) -> None:
    at = image.index(b"x" * 3000) + 1500
    damaged = image[:at] + b"y" + image[at + 1 :]
    given: list[bytes] = []
    with ImageReader(holding(damaged), PATH) as reader, pytest.raises(ImageDamaged, match="chunk is damaged"):
        given.extend(reader.chunks())
    assert given == [b"first"]


def test_a_cut_or_longer_file_is_noticed(image: bytes) -> None:
    for size in range(len(image)):
        with pytest.raises(ImageDamaged):
            read_all(holding(image[:size]), PATH)
    for more in (b"\0", image):
        with pytest.raises(ImageDamaged, match="more than a state image"):
            read_all(holding(image + more), PATH)


def test_chunks_that_are_missing_doubled_or_moved_are_noticed(image: bytes) -> None:
    starts = [image.index(chunk) - 16 for chunk in CHUNKS]
    ends = [start + 16 + len(chunk) for start, chunk in zip(starts, CHUNKS, strict=True)]
    head, tail = image[: starts[0]], image[ends[-1] :]
    pieces = [image[start:end] for start, end in zip(starts, ends, strict=True)]
    assert head + b"".join(pieces) + tail == image
    for order in ([0, 1], [1, 2], [0, 0, 1, 2], [1, 0, 2], [0, 2, 1], []):
        with pytest.raises(ImageDamaged):
            read_all(holding(head + b"".join(pieces[n] for n in order) + tail), PATH)


@pytest.mark.budget(quick_s=0.2, full_s=1)
def test_random_bytes_are_no_image(image: bytes, budget: Budget) -> None:
    for seed in budget.seeds():
        rng = random.Random(seed)
        data = rng.choice([rng.randbytes(rng.randrange(5000)), image[: rng.randrange(200)] + rng.randbytes(3000)])
        with pytest.raises(ImageDamaged):
            read_all(holding(data), PATH)


def test_a_header_that_claims_too_much_is_refused_before_anything_is_read(image: bytes) -> None:
    with pytest.raises(ImageDamaged, match="no state image begins"):
        read_all(holding(image[:12] + b"\xff\xff\xff\xff" + image[16:]), PATH)


def test_what_no_file_may_have_is_not_written() -> None:
    for header, chunks in (
        (HEADER, [b""]),
        (HEADER, [b"a", bytes(CHUNK_MAX + 1)]),
        (replace(HEADER, creator="n" * 300), []),
        (replace(HEADER, digest=bytes(65)), []),
    ):
        disk = FaultyDisk()
        with pytest.raises(ValueError, match="bytes"):
            write(disk, PATH, header, chunks)
        assert disk.names == {}


def test_a_cancelled_or_failing_image_leaves_nothing() -> None:
    disk = FaultyDisk()
    asked: list[int] = []

    def cancelled() -> bool:
        asked.append(1)
        return len(asked) == 3

    with pytest.raises(ImageCancelled):
        write(disk, PATH, HEADER, CHUNKS, cancelled)

    def failing() -> Iterator[bytes]:
        yield b"one"
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        write(disk, PATH, HEADER, failing())
    assert disk.names == {}
    assert disk._handles == {}


def big_chunks() -> list[bytes]:
    return [bytes([n]) * 700_000 for n in range(5)]


def test_a_full_or_broken_disk_is_an_error_and_leaves_nothing() -> None:
    for fault in (Fault.NO_SPACE, Fault.SYNC_FAILS):
        change = 0
        while True:
            change += 1
            disk = FaultyDisk()
            disk.plan(change, fault)
            try:
                write(disk, PATH, HEADER, big_chunks())
                break
            except OSError as error:
                met = error.errno
            assert (met in (errno.ENOSPC, errno.EIO), disk.names, disk._handles) == (True, {}, {})
        assert change > 6


def test_a_power_loss_at_any_moment_leaves_a_whole_image_or_none() -> None:
    old = write(FaultyDisk(), PATH, replace(HEADER, created_ns=1), CHUNKS)
    for change in range(1, 12):
        for seed in range(10):
            disk = FaultyDisk()
            write(disk, PATH, replace(HEADER, created_ns=1), CHUNKS)
            disk.plan(change, Fault.POWER)
            try:
                info = write(disk, PATH, HEADER, big_chunks())
            except PowerLoss:
                info = None
            after = disk.rebooted(random.Random(seed))
            checksum = read_all(after, PATH)[2]
            assert checksum == info.checksum if info else checksum, f"change {change}, seed {seed}"
            assert info or checksum == old.checksum or len(read_all(after, PATH)[1]) == 5
            sweep(after, DIRECTORY, frozenset({file_name(1000, 7)}))
            assert list(after.names) == [PATH]


# -- receiving ---------------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def large() -> tuple[ImageMeta, bytes]:
    disk = FaultyDisk()
    info = write(disk, PATH, HEADER, big_chunks())
    return info, bytes_of(disk, PATH)


def receive(taking: IncomingImage, data: bytes, piece: int, stop: int = FILE_MAX) -> None:
    while not taking.whole and taking.offset < stop:
        at = taking.offset
        assert taking.write(at, data[at : at + piece]) > at


@pytest.mark.parametrize("piece", [7000, PIECE_MAX])
def test_what_is_received_is_the_file(tmp_path: Path, large: tuple[ImageMeta, bytes], piece: int) -> None:
    info, data = large
    taking = IncomingImage(RealDisk(), str(tmp_path), info)
    with pytest.raises(ValueError, match="are here"):
        taking.complete()
    receive(taking, data, piece)
    path = taking.complete()
    assert path == str(tmp_path / file_name(1000, 7))
    assert read_all(RealDisk(), path) == (HEADER, big_chunks(), info.checksum)
    assert [path.name for path in tmp_path.iterdir()] == [file_name(1000, 7)]
    with pytest.raises(OSError, match="completed"):
        taking.write(0, b"x")
    taking.discard()
    assert list(tmp_path.iterdir()) == []


def test_only_the_next_piece_is_taken(large: tuple[ImageMeta, bytes]) -> None:
    info, data = large
    taking = IncomingImage(FaultyDisk(), DIRECTORY, info)
    assert taking.write(100, data[100:200]) == 0
    assert taking.write(0, data[:100]) == 100
    assert taking.write(0, b"?" * 100) == 100
    assert taking.write(100, b"") == 100
    for offset, piece in ((100, bytes(PIECE_MAX + 1)), (info.size - 1, b"ab")):
        with pytest.raises(ValueError, match="a piece of"):
            taking.write(offset, piece)
    receive(taking, data, PIECE_MAX)
    assert taking.write(taking.offset, b"") == info.size
    taking.complete()


def test_an_offer_of_what_no_file_can_be_is_refused(large: tuple[ImageMeta, bytes]) -> None:
    info, _ = large
    for bad in (
        replace(info, size=10),
        replace(info, size=FILE_MAX + 1),
        replace(info, checksum=b"short"),
        replace(info, index=-1),
    ):
        disk = FaultyDisk()
        with pytest.raises(ValueError, match="no state image has"):
            IncomingImage(disk, DIRECTORY, bad)
        assert disk.names == {}


def test_a_restart_resumes_and_another_offer_discards(large: tuple[ImageMeta, bytes]) -> None:
    info, data = large
    disk = FaultyDisk()
    taking = IncomingImage(disk, DIRECTORY, info)
    receive(taking, data, 300_000, stop=2 << 20)
    had = taking.offset
    taking.close()
    disk = disk.killed()
    taking = IncomingImage(disk, DIRECTORY, info)
    assert had - PIECE_MAX <= taking.offset < had
    receive(taking, data, PIECE_MAX)
    taking.close()
    other = replace(info, checksum=b"o" * 32)
    taking = IncomingImage(disk, DIRECTORY, other)
    assert taking.offset == 0
    assert len(disk.names) == 1
    taking.discard()
    assert disk.names == {}


def test_power_lost_at_any_moment_of_receiving_costs_one_piece(large: tuple[ImageMeta, bytes]) -> None:
    info, data = large
    for seed in range(30):
        rng = random.Random(seed)
        disk = FaultyDisk()
        durable = 0
        for _ in range(30):
            disk.plan(rng.randrange(1, 9), Fault.POWER)
            try:
                taking = IncomingImage(disk, DIRECTORY, info)
                assert taking.offset >= durable - PIECE_MAX, f"seed {seed}"
                while not taking.whole:
                    at = taking.offset
                    taking.write(at, data[at : at + rng.choice([PIECE_MAX, 400_000])])
                    durable = taking.offset
                taking.complete()
                break
            except PowerLoss:
                disk = disk.rebooted(rng)
                if f"{DIRECTORY}/{file_name(1000, 7)}" in disk.names:
                    break
                if not disk.names:
                    durable = 0  # the name was not durable yet
        assert read_all(disk, PATH)[1:] == (big_chunks(), info.checksum), f"seed {seed}"


def test_a_received_file_that_is_damaged_is_dropped(large: tuple[ImageMeta, bytes]) -> None:
    info, data = large
    rng = random.Random(3)
    for at in (0, 10, 50, info.size - 40, info.size - 1, *(rng.randrange(info.size) for _ in range(5))):
        disk = FaultyDisk()
        taking = IncomingImage(disk, DIRECTORY, info)
        receive(taking, data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :], PIECE_MAX)
        with pytest.raises(ImageDamaged):
            taking.complete()
        assert disk.names == {}
        assert disk._handles == {}


def test_another_intact_image_is_not_taken_for_the_offered_one(large: tuple[ImageMeta, bytes]) -> None:
    info, _ = large
    for header in (replace(HEADER, created_ns=2), replace(HEADER, index=1001)):
        disk = FaultyDisk()
        other = write(disk, PATH, header, big_chunks())
        data = bytes_of(disk, PATH)
        checksum = info.checksum if header.index == 1000 else other.checksum
        taking = IncomingImage(disk, DIRECTORY, replace(other, index=1000, checksum=checksum))
        receive(taking, data, PIECE_MAX)
        with pytest.raises(ImageDamaged, match=r"not the one|another index"):
            taking.complete()


def test_a_full_disk_while_receiving_is_an_error_after_which_it_goes_on(large: tuple[ImageMeta, bytes]) -> None:
    info, data = large
    disk = FaultyDisk()
    taking = IncomingImage(disk, DIRECTORY, info)
    receive(taking, data, PIECE_MAX, stop=PIECE_MAX)
    disk.plan(1, Fault.NO_SPACE, part=0.3)
    with pytest.raises(OSError, match="no space"):
        taking.write(PIECE_MAX, data[PIECE_MAX : 2 * PIECE_MAX])
    assert taking.offset == PIECE_MAX
    receive(taking, data, PIECE_MAX)
    taking.complete()


def test_sweep_removes_what_is_not_kept_and_nothing_else(large: tuple[ImageMeta, bytes]) -> None:
    info, _ = large
    disk = FaultyDisk()
    write(disk, PATH, HEADER, CHUNKS)
    write(disk, f"{DIRECTORY}/{file_name(1200, 7)}", HEADER, CHUNKS)
    for name in (f"{file_name(1300, 7)}.new", "notes.txt", "000.log"):
        disk.close(disk.open(f"{DIRECTORY}/{name}", create=True))
    taking = IncomingImage(disk, DIRECTORY, info)
    taking.close()
    sweep(disk, DIRECTORY, frozenset({file_name(1200, 7)}))
    left = sorted(path.removeprefix(f"{DIRECTORY}/") for path in disk.names)
    assert left == sorted([file_name(1200, 7), "notes.txt", "000.log", f"{1000:020d}-{7:020d}-{info.checksum.hex()}.part"])
