"""The programs of the benchmark. Each runs in a new process on a host, so that it starts with empty memory."""

from __future__ import annotations

import importlib
import json
import multiprocessing
import struct
import time
import zlib
from collections.abc import Callable, Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy
import pyarrow
import pyarrow.parquet
import safetensors.numpy
from fsspec import AbstractFileSystem

from bench.programs import BenchError
from jepsen.network import enter
from keelfs.fsspec.tensors import safe_open

PARQUET_FILES: Final = 8
_ROW_BYTES: Final = 43  # approximate size in a Parquet file
_GROUP_ROWS: Final = 1 << 18


class Reading(NamedTuple):
    seconds: float
    checksum: int  # of all that was read


def in_process(network: Path | str, work: Callable[[], Any]) -> Any:
    """Run `work` in a child process, and return its result, which must be JSON serializable. Raises BenchError.

    The child enters the network namespace whose file is `network`.
    """

    def run(result_pipe: Connection) -> None:
        with open(network, "rb") as namespace:
            enter(namespace.fileno())
        result_pipe.send_bytes(json.dumps(work()).encode())

    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    child = context.Process(target=run, args=(sender,), daemon=True)
    child.start()
    child.join()
    if child.exitcode:
        raise BenchError("a reader failed; its error is shown above")
    return json.loads(receiver.recv_bytes())


def write_data_set(folder: Path, size: int) -> None:
    """About `size` bytes of Parquet with pyarrow's defaults: a counter, a category and four random numbers in each row."""
    random, rows = numpy.random.default_rng(0), size // PARQUET_FILES // _ROW_BYTES
    folder.mkdir()
    for number in range(PARQUET_FILES):
        columns: dict[str, Any] = {"id": numpy.arange(rows) + number * rows, "kind": random.integers(100, size=rows)}
        columns |= {f"x{index}": random.random(rows) for index in range(4)}
        pyarrow.parquet.write_table(pyarrow.table(columns), folder / f"part-{number}.parquet", row_group_size=_GROUP_ROWS)


def preload() -> None:
    """Import the modules that the first read would load. Otherwise their import time would bring all ratios closer to 1."""
    for name in ("pandas", "pyarrow.dataset", "pyarrow.pandas_compat", "s3fs"):
        importlib.import_module(name)


def read_data_set(fs: AbstractFileSystem | None, path: str) -> Mapping[str, Any]:
    """Read a Parquet data set, and return its columns by name. `fs` is None for a path on a mount."""
    table = pyarrow.parquet.read_table(path, filesystem=fs)
    return dict(zip(table.column_names, table.columns, strict=True))


def read_model(fs: AbstractFileSystem | None, path: str) -> Mapping[str, Any]:
    """Load all tensors of a model into memory, and return them by name."""
    if fs is None:
        return safetensors.numpy.load_file(path)
    if fs.protocol == "keel":
        with safe_open(fs.unstrip_protocol(path), "numpy", **fs.storage_options) as model:
            return model.get_tensors()
    # The fastest way that we found for s3fs: all tensors in parallel, and no copy, so the arrays are read-only.
    start = 8 + struct.unpack("<Q", fs.cat_file(path, start=0, end=8))[0]
    spans = {name: tensor["data_offsets"] for name, tensor in json.loads(fs.cat_file(path, start=8, end=start)).items()}
    starts, ends = ([start + span[side] for span in spans.values()] for side in (0, 1))
    buffers = fs.cat_ranges([path] * len(spans), starts, ends, on_error="raise")
    return {name: numpy.frombuffer(data, numpy.float16) for name, data in zip(spans, buffers, strict=True)}


def measure(
    read: Callable[[AbstractFileSystem | None, str], Mapping[str, Any]],
    connect: Callable[[], tuple[AbstractFileSystem | None, str]],
    name: str,
) -> Reading:
    """Read `name` in the directory that `connect` returns."""
    fs, top = connect()
    began = time.monotonic()
    arrays = read(fs, f"{top}/{name}")
    ended = time.monotonic()
    checksum = 0
    for key in sorted(arrays):
        checksum = zlib.crc32(numpy.asarray(arrays[key]).view(numpy.uint8).data, checksum)
    if fs is not None and fs.protocol == "keel":
        fs.disconnect()  # normally done at exit, but a forked process skips exit handlers
    return Reading(ended - began, checksum)
