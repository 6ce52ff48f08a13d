"""State image files: all damage is detected, a crash leaves a complete file or none, and transfers resume."""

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


def disk_with(data: bytes) -> FaultyDisk:
    """A disk with a file of these bytes."""
    disk = FaultyDisk()
    disk.write_durable(disk.open(PATH, create=True), data, 0)
    return disk


@pytest.fixture(scope="module")
def image() -> bytes:
    disk = FaultyDisk()
    write(disk, PATH, HEADER, CHUNKS)
    return bytes_of(disk, PATH)


def test_an_image_round_trips(tmp_path: Path) -> None:
    disk = RealDisk()
    big = [bytes([n]) * CHUNK_MAX for n in range(5)]
    info = write(disk, path := str(tmp_path / "a.image"), HEADER, [*CHUNKS, *big])
    assert read_all(disk, path) == (HEADER, [*CHUNKS, *big], info.checksum)
    assert (info.index, info.term, info.size) == (1000, 7, (tmp_path / "a.image").stat().st_size)
    assert [path.name for path in tmp_path.iterdir()] == ["a.image"]


def test_an_image_without_chunks_or_members_round_trips() -> None:
    disk = FaultyDisk()
    header = replace(HEADER, membership=Membership(), digest=b"", cluster_id="", creator="")
    info = write(disk, PATH, header, [])
    assert read_all(disk, PATH) == (header, [], info.checksum)


def test_every_flipped_bit_in_an_image_is_detected(image: bytes) -> None:
    for offset in range(len(image)):
        for bit in {offset % 8, 7} if offset < 400 else {offset % 8}:
            damaged = bytearray(image)
            damaged[offset] ^= 1 << bit
            with pytest.raises(ImageDamaged) as error:
                read_all(disk_with(bytes(damaged)), PATH)
            assert 0 <= error.value.offset <= len(image)


def test_a_chunk_is_verified_before_it_is_yielded(image: bytes) -> None:
    offset = image.index(b"x" * 3000) + 1500
    damaged = image[:offset] + b"y" + image[offset + 1 :]
    yielded: list[bytes] = []
    with ImageReader(disk_with(damaged), PATH) as reader, pytest.raises(ImageDamaged, match="chunk is damaged"):
        yielded.extend(reader.chunks())
    assert yielded == [b"first"]


def test_a_truncated_or_extended_image_is_detected(image: bytes) -> None:
    for size in range(len(image)):
        with pytest.raises(ImageDamaged):
            read_all(disk_with(image[:size]), PATH)
    for suffix in (b"\0", image):
        with pytest.raises(ImageDamaged, match="unexpected data after the trailer"):
            read_all(disk_with(image + suffix), PATH)


def test_missing_duplicated_or_reordered_chunks_are_detected(image: bytes) -> None:
    starts = [image.index(chunk) - 16 for chunk in CHUNKS]
    ends = [start + 16 + len(chunk) for start, chunk in zip(starts, CHUNKS, strict=True)]
    head, tail = image[: starts[0]], image[ends[-1] :]
    pieces = [image[start:end] for start, end in zip(starts, ends, strict=True)]
    assert head + b"".join(pieces) + tail == image
    for order in ([0, 1], [1, 2], [0, 0, 1, 2], [1, 0, 2], [0, 2, 1], []):
        with pytest.raises(ImageDamaged):
            read_all(disk_with(head + b"".join(pieces[n] for n in order) + tail), PATH)


@pytest.mark.budget(quick_s=0.2, full_s=1)
def test_random_bytes_are_refused_as_an_image(image: bytes, budget: Budget) -> None:
    for seed in budget.seeds():
        rng = random.Random(seed)
        data = rng.choice([rng.randbytes(rng.randrange(5000)), image[: rng.randrange(200)] + rng.randbytes(3000)])
        with pytest.raises(ImageDamaged):
            read_all(disk_with(data), PATH)


def test_an_oversized_header_length_is_refused(image: bytes) -> None:
    with pytest.raises(ImageDamaged, match="invalid state image header"):
        read_all(disk_with(image[:12] + b"\xff\xff\xff\xff" + image[16:]), PATH)


def test_an_invalid_chunk_or_header_field_size_writes_no_file() -> None:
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


def test_a_cancelled_or_failed_image_write_leaves_no_file() -> None:
    disk = FaultyDisk()
    polls: list[int] = []

    def cancelled() -> bool:
        polls.append(1)
        return len(polls) == 3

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


def test_an_image_write_to_a_full_or_broken_disk_raises_and_leaves_no_file() -> None:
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
                error_code = error.errno
            assert (error_code in (errno.ENOSPC, errno.EIO), disk.names, disk._handles) == (True, {}, {})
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


def receive(incoming: IncomingImage, data: bytes, piece: int, stop: int = FILE_MAX) -> None:
    while not incoming.is_complete and incoming.offset < stop:
        offset = incoming.offset
        assert incoming.write(offset, data[offset : offset + piece]) > offset


@pytest.mark.parametrize("piece", [7000, PIECE_MAX])
def test_a_received_image_equals_the_original(tmp_path: Path, large: tuple[ImageMeta, bytes], piece: int) -> None:
    info, data = large
    incoming = IncomingImage(RealDisk(), str(tmp_path), info)
    with pytest.raises(ValueError, match="are here"):
        incoming.complete()
    receive(incoming, data, piece)
    path = incoming.complete()
    assert path == str(tmp_path / file_name(1000, 7))
    assert read_all(RealDisk(), path) == (HEADER, big_chunks(), info.checksum)
    assert [path.name for path in tmp_path.iterdir()] == [file_name(1000, 7)]
    with pytest.raises(OSError, match="completed"):
        incoming.write(0, b"x")
    incoming.discard()
    assert list(tmp_path.iterdir()) == []


def test_an_incoming_image_accepts_only_the_piece_at_its_current_offset(large: tuple[ImageMeta, bytes]) -> None:
    info, data = large
    incoming = IncomingImage(FaultyDisk(), DIRECTORY, info)
    assert incoming.write(100, data[100:200]) == 0
    assert incoming.write(0, data[:100]) == 100
    assert incoming.write(0, b"?" * 100) == 100
    assert incoming.write(100, b"") == 100
    for offset, piece in ((100, bytes(PIECE_MAX + 1)), (info.size - 1, b"ab")):
        with pytest.raises(ValueError, match="invalid piece of"):
            incoming.write(offset, piece)
    receive(incoming, data, PIECE_MAX)
    assert incoming.write(incoming.offset, b"") == info.size
    incoming.complete()


def test_an_image_offer_with_invalid_metadata_is_refused(large: tuple[ImageMeta, bytes]) -> None:
    info, _ = large
    for bad in (
        replace(info, size=10),
        replace(info, size=FILE_MAX + 1),
        replace(info, checksum=b"short"),
        replace(info, index=-1),
    ):
        disk = FaultyDisk()
        with pytest.raises(ValueError, match="invalid image offer"):
            IncomingImage(disk, DIRECTORY, bad)
        assert disk.names == {}


def test_a_partial_image_is_resumed_after_a_restart_unless_the_offer_differs(large: tuple[ImageMeta, bytes]) -> None:
    info, data = large
    disk = FaultyDisk()
    incoming = IncomingImage(disk, DIRECTORY, info)
    receive(incoming, data, 300_000, stop=2 << 20)
    received_bytes = incoming.offset
    incoming.close()
    disk = disk.killed()
    incoming = IncomingImage(disk, DIRECTORY, info)
    assert received_bytes - PIECE_MAX <= incoming.offset < received_bytes
    receive(incoming, data, PIECE_MAX)
    incoming.close()
    other = replace(info, checksum=b"o" * 32)
    incoming = IncomingImage(disk, DIRECTORY, other)
    assert incoming.offset == 0
    assert len(disk.names) == 1
    incoming.discard()
    assert disk.names == {}


def test_a_power_loss_while_receiving_loses_at_most_one_piece(large: tuple[ImageMeta, bytes]) -> None:
    info, data = large
    for seed in range(30):
        rng = random.Random(seed)
        disk = FaultyDisk()
        durable = 0
        for _ in range(30):
            disk.plan(rng.randrange(1, 9), Fault.POWER)
            try:
                incoming = IncomingImage(disk, DIRECTORY, info)
                assert incoming.offset >= durable - PIECE_MAX, f"seed {seed}"
                while not incoming.is_complete:
                    offset = incoming.offset
                    incoming.write(offset, data[offset : offset + rng.choice([PIECE_MAX, 400_000])])
                    durable = incoming.offset
                incoming.complete()
                break
            except PowerLoss:
                disk = disk.rebooted(rng)
                if f"{DIRECTORY}/{file_name(1000, 7)}" in disk.names:
                    break
                if not disk.names:
                    durable = 0  # the name was not durable yet
        assert read_all(disk, PATH)[1:] == (big_chunks(), info.checksum), f"seed {seed}"


def test_a_received_state_image_is_discarded_if_it_is_damaged(large: tuple[ImageMeta, bytes]) -> None:
    info, data = large
    rng = random.Random(3)
    for offset in (0, 10, 50, info.size - 40, info.size - 1, *(rng.randrange(info.size) for _ in range(5))):
        disk = FaultyDisk()
        incoming = IncomingImage(disk, DIRECTORY, info)
        receive(incoming, data[:offset] + bytes([data[offset] ^ 4]) + data[offset + 1 :], PIECE_MAX)
        with pytest.raises(ImageDamaged):
            incoming.complete()
        assert disk.names == {}
        assert disk._handles == {}


def test_an_intact_image_that_differs_from_the_offer_is_refused(large: tuple[ImageMeta, bytes]) -> None:
    info, _ = large
    for header in (replace(HEADER, created_ns=2), replace(HEADER, index=1001)):
        disk = FaultyDisk()
        other = write(disk, PATH, header, big_chunks())
        data = bytes_of(disk, PATH)
        checksum = info.checksum if header.index == 1000 else other.checksum
        incoming = IncomingImage(disk, DIRECTORY, replace(other, index=1000, checksum=checksum))
        receive(incoming, data, PIECE_MAX)
        with pytest.raises(ImageDamaged, match=r"not the one|another index"):
            incoming.complete()


def test_receiving_an_image_can_continue_after_a_full_disk(large: tuple[ImageMeta, bytes]) -> None:
    info, data = large
    disk = FaultyDisk()
    incoming = IncomingImage(disk, DIRECTORY, info)
    receive(incoming, data, PIECE_MAX, stop=PIECE_MAX)
    disk.plan(1, Fault.NO_SPACE, part=0.3)
    with pytest.raises(OSError, match="no space"):
        incoming.write(PIECE_MAX, data[PIECE_MAX : 2 * PIECE_MAX])
    assert incoming.offset == PIECE_MAX
    receive(incoming, data, PIECE_MAX)
    incoming.complete()


def test_sweep_removes_only_obsolete_images_and_unfinished_writes(large: tuple[ImageMeta, bytes]) -> None:
    info, _ = large
    disk = FaultyDisk()
    write(disk, PATH, HEADER, CHUNKS)
    write(disk, f"{DIRECTORY}/{file_name(1200, 7)}", HEADER, CHUNKS)
    for name in (f"{file_name(1300, 7)}.new", "notes.txt", "000.log"):
        disk.close(disk.open(f"{DIRECTORY}/{name}", create=True))
    incoming = IncomingImage(disk, DIRECTORY, info)
    incoming.close()
    sweep(disk, DIRECTORY, frozenset({file_name(1200, 7)}))
    remaining = sorted(path.removeprefix(f"{DIRECTORY}/") for path in disk.names)
    assert remaining == sorted([file_name(1200, 7), "notes.txt", "000.log", f"{1000:020d}-{7:020d}-{info.checksum.hex()}.part"])
