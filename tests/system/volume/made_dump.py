"""Generates a synthetic dump with 1,000 files per directory. Each file refers to one object, which does not exist."""

from __future__ import annotations

import json
import random
import struct
from collections.abc import Iterator
from pathlib import Path

from keelfs.protos import dump_frames
from keelfs.protos.dump_pb2 import Batch, Chunk, End, Header, Node, Origin

_BASE_TIME_NS = 1_766_000_000 * 10**9
_PER_DIRECTORY = 1000


def write(path: Path, files: int, store: str) -> None:
    """Write a dump with `files` files to `path`. The same arguments always give the same bytes."""
    writer, end = dump_frames.FrameWriter(), End()
    header = Header(id=f"made-{files}", volume="made", settings_json=json.dumps({"store": store}), index=1)
    header.nodes_max = files + files // _PER_DIRECTORY + 2
    header.origins.append(Origin(number=0, prefix="made", last=files))
    with path.open("wb") as out:
        out.write(writer.start() + writer.frame(dump_frames.HEADER, header.SerializeToString()))
        batch = []
        for node in _nodes(files, end):
            batch.append(node)
            if len(batch) == 256:
                out.write(writer.frame(dump_frames.BATCH, Batch(nodes=batch).SerializeToString()))
                end.batches += 1
                batch = []
        out.write(writer.frame(dump_frames.BATCH, Batch(nodes=batch).SerializeToString()))
        end.batches += 1
        out.write(writer.frame(dump_frames.END, end.SerializeToString()))


def _nodes(files: int, end: End) -> Iterator[Node]:
    rng = random.Random(files)
    directory = 0
    times = {"atime_ns": _BASE_TIME_NS, "mtime_ns": _BASE_TIME_NS, "ctime_ns": _BASE_TIME_NS, "btime_ns": _BASE_TIME_NS}
    yield Node(mode=0o40755, **times)
    end.nodes, end.directories = 1, 1
    for number in range(files):
        if number % _PER_DIRECTORY == 0:
            directory = end.nodes
            yield Node(name=b"dir-%06d" % number, mode=0o40755, **times)
            end.nodes, end.directories, end.names = end.nodes + 1, end.directories + 1, end.names + 1
        size = rng.randrange(1, 1 << 20)
        chunk = Chunk(extents=struct.pack(">IIQII", 0, size, number + 1, 0, size))
        times["mtime_ns"] = _BASE_TIME_NS + rng.randrange(10**15)
        yield Node(
            parent=directory, name=b"file-%08d" % number, mode=0o100644, uid=7, gid=8, size=size, chunks=[chunk], **times
        )
        end.nodes, end.files, end.names, end.bytes = end.nodes + 1, end.files + 1, end.names + 1, end.bytes + size
