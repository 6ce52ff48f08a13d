"""Reads safetensors files by URL.

The interface is that of `safetensors.safe_open`, without slices. The original works only on local files.

A file consists of an 8-byte header length, a JSON header, and the data of the tensors. This module needs numpy.
"""

from __future__ import annotations

import importlib
import json
import math
import operator
from functools import partial
from typing import Any, Final, NamedTuple, Self

import numpy

from keelfs.api.parallel import for_each
from keelfs.api.runner import runner
from keelfs.fsspec.filesystem import KeelFileSystem

_LENGTH_BYTES: Final = 8
_HEADER_BYTES_MAX: Final = 100_000_000  # the same limit as in the safetensors library
#: Tensors are read in parts, in the order of the file. So the client sees one stream, and reads ahead of it.
_PART_BYTES: Final = 16 << 20
_CONCURRENCY: Final = 4  # parts at a time
_MODULES: Final = {"numpy": "numpy", "np": "numpy", "pt": "torch", "torch": "torch"}
#: Maps each safetensors type to its name in numpy and torch.
_DTYPES: Final = {
    **{f"{letter}{bits}": f"{name}{bits}" for letter, name in (("I", "int"), ("U", "uint")) for bits in (8, 16, 32, 64)},
    **{f"F{bits}": f"float{bits}" for bits in (16, 32, 64)},
    "BOOL": "bool",
    "C64": "complex64",
    "BF16": "bfloat16",
    "F8_E4M3": "float8_e4m3fn",
    "F8_E5M2": "float8_e5m2",
}


class _Tensor(NamedTuple):
    start: int  # in the file
    stop: int
    dtype: str
    shape: tuple[int, ...]


class TensorFile:
    """An open safetensors file. Threads may share it. Methods raise OSError, and ValueError for a damaged file."""

    def __init__(self, url: str, framework: str, **options: Any) -> None:
        """Open a file and read only its header. `framework` is "numpy" or "pt". `options` are passed to KeelFileSystem."""
        if framework not in _MODULES:
            raise ValueError(f"the framework {framework!r} is not supported; use 'numpy' or 'pt'")
        self._module = importlib.import_module(_MODULES[framework])
        self._url = url
        self._file = runner().call(partial(KeelFileSystem(**options).open_async, url))
        try:
            self._metadata, self._tensors = runner().call(self._read_header)
        except (ValueError, TypeError, LookupError, AttributeError, RecursionError) as error:
            self.close()
            raise ValueError(f"{self._url} is damaged, or not a safetensors file: {error}") from None

    async def _read_header(self) -> tuple[dict[str, str] | None, dict[str, _Tensor]]:
        # Start at offset 1, and read byte 0 afterwards. A first read at offset 0 would count as sequential, and wait for a
        # whole block.
        size, rest = (await self._file.stat()).st_size, await self._file.pread(_LENGTH_BYTES - 1, 1)
        length = int.from_bytes(await self._file.read(1) + rest, "little")
        if length > _HEADER_BYTES_MAX:
            raise ValueError(f"its header would have {length} bytes")
        header, tensors = json.loads(await self._file.pread(length, _LENGTH_BYTES)), {}
        metadata = header.pop("__metadata__", None)
        for name, entry in header.items():
            start, stop = (_LENGTH_BYTES + length + operator.index(offset) for offset in entry["data_offsets"])
            if not _LENGTH_BYTES + length <= start <= stop <= size:
                raise ValueError(f"the tensor {name!r} lies outside the file's data")
            tensors[name] = _Tensor(start, stop, str(entry["dtype"]), tuple(map(operator.index, entry["shape"])))
        return metadata, tensors

    def keys(self) -> list[str]:
        return sorted(self._tensors)

    def metadata(self) -> dict[str, str] | None:
        return self._metadata

    def get_tensor(self, name: str) -> Any:
        """Read one tensor into new, writable CPU memory. Raises KeyError if there is none of that name."""
        return self._read([name])[name]

    def get_tensors(self) -> dict[str, Any]:
        """All tensors, read in parallel."""
        return self._read(sorted(self._tensors, key=self._tensors.__getitem__))

    def _read(self, names: list[str]) -> dict[str, Any]:
        memory = {name: self._memory_for(name) for name in names}

        async def fill(part: tuple[str, int]) -> None:
            name, offset = part
            target = memory[name][offset : offset + _PART_BYTES]
            if await self._file.preadinto(target.data, self._tensors[name].start + offset) != target.size:
                raise ValueError(f"{self._url} was truncated while it was read")

        parts = [(name, offset) for name in names for offset in range(0, memory[name].size, _PART_BYTES)]
        runner().call(partial(for_each, parts, fill, _CONCURRENCY))
        return {name: self._shaped(self._tensors[name], memory[name]) for name in names}

    def _dtype(self, tensor: _Tensor) -> Any:
        dtype = getattr(self._module, _DTYPES.get(tensor.dtype, "?"), None)
        if dtype is None:
            raise ValueError(f"{self._url} has the type {tensor.dtype}, which cannot be read for {self._module.__name__}")
        return numpy.dtype(dtype) if self._module is numpy else dtype

    def _memory_for(self, name: str) -> numpy.ndarray[Any, Any]:
        tensor = self._tensors[name]
        size = tensor.stop - tensor.start
        if min(tensor.shape, default=0) < 0 or math.prod(tensor.shape) * self._dtype(tensor).itemsize != size:
            raise ValueError(f"{self._url} is damaged: the shape of {name!r} does not fit its {size} bytes")
        return numpy.empty(size, numpy.uint8)

    def _shaped(self, tensor: _Tensor, memory: numpy.ndarray[Any, Any]) -> Any:
        if not memory.size:
            return self._module.empty(tensor.shape, dtype=self._dtype(tensor))
        return self._module.frombuffer(memory, dtype=self._dtype(tensor)).reshape(tensor.shape)

    def close(self) -> None:
        runner().call(self._file.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


safe_open: Final = TensorFile
