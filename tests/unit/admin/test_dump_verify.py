"""`keelfs volume dump --verify` finds what a load would refuse, without a cluster."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from keelfs.admin.dump import dump_file
from keelfs.base.errors import ClientError
from keelfs.protos import dump_frames
from keelfs.protos.dump_pb2 import Batch, End, Header, Node, Xattr

ROOT = Node(mode=0o40755)
TRASH = Node(name=b".trash", mode=0o40755, flags=1 << 31 | 0x10)
HOUR = Node(name=b"2026-12-18-05", mode=0o40755, parent=1)
OWNER = Node(name=b"0", mode=0o40700, parent=2)
REMOVED = Node(name=b"7-8-f", mode=0o100644, parent=3, removed_from=1)


def write_dump(path: Path, *nodes: Node, files: int, directories: int) -> str:
    writer = dump_frames.FrameWriter()
    header = Header(id="d", volume="v", settings_json='{"store":"file:///x","trash_days":1}', nodes_max=9)
    end = End(batches=1, nodes=files + directories, names=len(nodes) - 1, files=files, directories=directories)
    frames = (
        writer.frame(dump_frames.HEADER, header.SerializeToString()),
        writer.frame(dump_frames.BATCH, Batch(nodes=nodes).SerializeToString()),
        writer.frame(dump_frames.END, end.SerializeToString()),
    )
    path.write_bytes(writer.start() + b"".join(frames))
    return str(path)


def test_a_valid_dump_passes_verification(tmp_path: Path) -> None:
    file = write_dump(tmp_path / "dump", ROOT, TRASH, HOUR, OWNER, REMOVED, files=1, directories=4)
    assert dump_file.describe(file, verify=True)["files"] == 1


BAD = {
    "name twice": ([ROOT, *[Node(name=b"f", mode=0o100644)] * 2], 2, 1),
    "has .*directories": ([ROOT, Node(name=b"f", mode=0o100644)], 0, 2),
    "attribute": ([ROOT, Node(name=b"f", mode=0o100644, xattrs=[Xattr(name=b"user.a")] * 2)], 1, 1),
    "among its own directories": ([ROOT, TRASH, Node(name=b"no hour", mode=0o40755, parent=1)], 0, 3),
    "with the name": ([ROOT, TRASH, HOUR, OWNER, Node(name=b"f", mode=0o100644, parent=3)], 1, 4),
}


@pytest.mark.parametrize("message", BAD)
def test_verify_rejects_dumps_that_a_load_would_refuse(message: str, tmp_path: Path) -> None:
    nodes, files, directories = BAD[message]
    file = write_dump(tmp_path / "dump", *nodes, files=files, directories=directories)
    assert dump_file.describe(file, verify=False)
    with pytest.raises(ClientError, match=message):
        dump_file.describe(file, verify=True)


def dump(files: int) -> bytes:
    writer = dump_frames.FrameWriter()
    header = Header(id="d", volume="v")
    out = [writer.start(), writer.frame(dump_frames.HEADER, header.SerializeToString())]
    nodes = [Node(mode=0o40755), *[Node(name=b"%d" % number, mode=0o100644) for number in range(files)]]
    out += [
        writer.frame(dump_frames.BATCH, Batch(nodes=nodes[offset : offset + 100]).SerializeToString())
        for offset in range(0, files + 1, 100)
    ]
    end = End(batches=len(out) - 2, nodes=files + 1, names=files, files=files, directories=1)
    return b"".join([*out, writer.frame(dump_frames.END, end.SerializeToString())])


def test_every_flipped_bit_and_missing_frame_in_a_dump_is_detected() -> None:
    data = dump(files=3)
    assert len(list(dump_frames.frames(io.BytesIO(data).read))) == 3
    for offset in range(len(data)):
        with pytest.raises(dump_frames.DumpDamaged):
            list(dump_frames.frames(io.BytesIO(data[:offset]).read))
        flipped = data[:offset] + bytes([data[offset] ^ 1 << offset % 8]) + data[offset + 1 :]
        with pytest.raises(dump_frames.DumpDamaged):
            list(dump_frames.frames(io.BytesIO(flipped).read))
    whole = dump(files=300)
    second = whole.index(b"\2", 12)
    head = int.from_bytes(whole[second + 1 : second + 5], "big")
    with pytest.raises(dump_frames.DumpDamaged):
        list(dump_frames.frames(io.BytesIO(whole[:second] + whole[second + 9 + head :]).read))
    with pytest.raises(dump_frames.DumpDamaged, match="trailing data"):
        list(dump_frames.frames(io.BytesIO(data + b"x").read))
