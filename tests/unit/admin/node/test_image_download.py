"""Downloading a state image gives either a complete file or none."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from keelfs.admin.node.image_download import download
from keelfs.base.errors import ClientError
from keelfs.protos.admin_pb2 import ImagePiece
from keelfs.raft.image.file import ImageHeader, write
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.membership import Member, initial

UUID = "00000000-0000-0000-0000-000000000001"


@pytest.fixture
def data(tmp_path: Path) -> bytes:
    path = tmp_path / "source.image"
    header = ImageHeader(UUID, 7, 3, initial(Member("n1", UUID, "h:3", "h:1", "h:2")), bytes(16), "test", 0)
    write(RealDisk(), str(path), header, [bytes(1000), b"end"])
    image = path.read_bytes()
    path.unlink()
    return image


def pieces(data: bytes, size: int | None = None) -> Iterator[ImagePiece]:
    for offset in range(0, len(data), 100):
        yield ImagePiece(index=7, size=len(data) if size is None else size, data=data[offset : offset + 100])


def test_an_image_is_saved_unchanged_and_progress_is_reported(tmp_path: Path, data: bytes) -> None:
    steps_by_title: dict[str, list[tuple[int, int]]] = {}
    sent = [ImagePiece(size=900), ImagePiece(size=900, saved=500), *pieces(data)]
    saved_bytes = download(
        sent,
        tmp_path / "f",
        progress=lambda title: nullcontext(lambda *step: steps_by_title.setdefault(title, []).append(step)),
    )
    saving, downloading, checking = steps_by_title.values()
    assert (saving, checking) == ([(0, 900), (500, 900)], [(1000, len(data)), (3, len(data))])
    assert (tmp_path / "f").read_bytes() == data
    assert saved_bytes == len(data)
    assert sum(count for count, _ in downloading) == len(data)
    assert {size for _, size in downloading} == {len(data)}
    assert (tmp_path / "f").stat().st_mode & 0o777 == 0o600


def test_a_download_replaces_an_existing_file(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "f").write_bytes(b"old")
    download(pieces(data), tmp_path / "f")
    assert (tmp_path / "f").read_bytes() == data


def failing(data: bytes) -> Iterator[ImagePiece]:
    yield from pieces(data[:300], len(data))
    raise ClientError("the node died")


@pytest.mark.parametrize("old", [None, b"precious"])
@pytest.mark.parametrize("fault", ["cut", "damaged", "too long", "empty", "dies"])
def test_a_failed_download_leaves_no_partial_file_and_keeps_the_old_file(
    tmp_path: Path, data: bytes, fault: str, old: bytes | None
) -> None:
    sent, pattern = {
        "cut": (pieces(data[:-200], len(data)), "ended after"),
        "damaged": (pieces(data[:500] + b"?" + data[501:]), "damaged"),
        "too long": (pieces(data, 250), "300 bytes of a state image of 250"),
        "empty": (iter(()), "ended after 0"),
        "dies": (failing(data), "the node died"),
    }[fault]
    if old is not None:
        (tmp_path / "f").write_bytes(old)
    with pytest.raises(ClientError, match=pattern):
        download(sent, tmp_path / "f")
    assert [path.name for path in tmp_path.iterdir()] == (["f"] if old is not None else [])
    assert old is None or (tmp_path / "f").read_bytes() == old


def test_an_unwritable_destination_is_reported(tmp_path: Path, data: bytes) -> None:
    with pytest.raises(ClientError, match="cannot write"):
        download(pieces(data), tmp_path / "missing" / "f")


def test_data_that_is_not_an_image_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ClientError, match="damaged"):
        download(pieces(b"something else" * 100), tmp_path / "f")
