"""Encodes the state as a deterministic stream of bytes, which state images use and `verify` compares.

    pair      key length u16 (1..511), value length u32, key, value     in ascending order of the keys
    end       0 u16, 0 u32, number of pairs u64                         nothing follows

All numbers are big-endian. The stream is cut into pieces of CHUNK_BYTES without regard to the pairs; only the last is shorter.
The digest of a state is blake2b-256 of its stream.

`decode` does not trust its input. It checks the order, the lengths and the count, rejects the store's reserved keys, and
buffers at most one incomplete value. It does not interpret the pairs.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Final

from keelfs.metaserver.store.pacing import RUN_KEYS
from keelfs.metaserver.store.pairs import KEY_MAX, RESERVED_BYTE, Pair

CHUNK_BYTES: Final = 256 << 10

#: Each value comes from one log entry, and an entry has at most 16 MiB.
VALUE_MAX: Final = 16 << 20

#: `decode` yields a list as soon as it has RUN_KEYS pairs, or this many bytes of values.
_RUN_BYTES: Final = 1 << 20

STATE_DIGEST_BYTES: Final = 32

_HEAD: Final = struct.Struct(">HI")
_END: Final = struct.Struct(">HIQ")


def encode(pairs: Iterable[Pair]) -> Iterator[bytes]:
    """Encode `pairs`, which must be in key order, and yield the stream in chunks."""
    parts: list[bytes] = []
    size = count = 0
    pack = _HEAD.pack
    for key, value in pairs:
        parts += (pack(len(key), len(value)), key, value)
        size += _HEAD.size + len(key) + len(value)
        count += 1
        if size >= CHUNK_BYTES:
            data = b"".join(parts)
            full_chunks_bytes = size - size % CHUNK_BYTES
            for offset in range(0, full_chunks_bytes, CHUNK_BYTES):
                yield data[offset : offset + CHUNK_BYTES]
            parts = [data[full_chunks_bytes:]]
            size -= full_chunks_bytes
    data = b"".join((*parts, _END.pack(0, 0, count)))
    for offset in range(0, len(data), CHUNK_BYTES):
        yield data[offset : offset + CHUNK_BYTES]


def digest_of(pairs: Iterable[Pair]) -> tuple[bytes, int]:
    """Return the digest of `pairs`, which must be in key order, and their number."""
    count = 0

    def counted() -> Iterator[Pair]:
        nonlocal count
        for pair in pairs:
            count += 1
            yield pair

    hasher = blake2b(digest_size=STATE_DIGEST_BYTES)
    for chunk in encode(counted()):
        hasher.update(chunk)
    return hasher.digest(), count


def decode(chunks: Iterable[bytes]) -> Iterator[list[Pair]]:
    """Decode a stream, and yield its pairs in short lists. Consumes all `chunks`.

    Raises ValueError if the stream is invalid or incomplete.
    """
    buffer = bytearray()
    last_key = b""
    count = 0
    ended = False
    for chunk in chunks:
        if ended and chunk:
            raise ValueError("the state has data after its end")
        buffer += chunk
        offset = 0
        run: list[Pair] = []
        run_bytes = 0
        while not ended and len(buffer) - offset >= _HEAD.size:
            key_bytes, value_bytes = _HEAD.unpack_from(buffer, offset)
            if not key_bytes:
                if len(buffer) - offset < _END.size:
                    break
                _check_end(buffer, offset, count)
                offset += _END.size
                ended = True
                break
            if key_bytes > KEY_MAX or value_bytes > VALUE_MAX:
                raise ValueError(f"pair {count + 1} of the state claims {key_bytes} bytes of key and {value_bytes} of value")
            value_at = offset + _HEAD.size + key_bytes
            end = value_at + value_bytes
            if len(buffer) < end:
                break
            key = bytes(buffer[offset + _HEAD.size : value_at])
            if key <= last_key or key[0] == RESERVED_BYTE:
                raise ValueError(f"pair {count + 1} of the state is out of order or has an invalid key: {key[:20]!r}")
            run.append((key, bytes(buffer[value_at:end])))
            run_bytes += value_bytes
            last_key, offset = key, end
            count += 1
            if len(run) >= RUN_KEYS or run_bytes >= _RUN_BYTES:
                yield run
                run, run_bytes = [], 0
        if ended and len(buffer) > offset:
            raise ValueError("the state has data after its end")
        del buffer[:offset]
        if run:
            yield run
    if not ended:
        raise ValueError(f"the state ends early, after {count} pairs")


def _check_end(buffer: bytearray, offset: int, count: int) -> None:
    _, value_bytes, claimed_count = _END.unpack_from(buffer, offset)
    if value_bytes or claimed_count != count:
        raise ValueError(f"the state has {count} pairs, but says that it has {claimed_count}")
