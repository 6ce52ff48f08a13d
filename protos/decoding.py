"""Decodes protobuf messages from a port, at a bounded cost.

The length of a message bounds that cost badly: an empty sub-message has two bytes, and takes a hundred once it is decoded. So
the fields are counted first. A decoded message takes at most FIELD_BYTES for each, besides the contents of its byte strings and
of its packed numbers of fixed width. Every occurrence counts, also one that is unknown, or that a later one overrides.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import cache
from typing import Any, Final, TypeVar

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message

_M = TypeVar("_M", bound=Message)

#: At all depths together. A mount's largest request counts as about 20,000, for the packed list of a user's 65,536 groups.
FIELDS_MAX: Final = 1 << 15
#: The memory of a decoded field, at most. Packed 64-bit numbers need that much, and an empty sub-message about 100.
FIELD_BYTES: Final = 512
#: A field has at least two bytes, so a message up to this length needs no counting.
SHORT_BYTES: Final = 2 * FIELDS_MAX
#: The gRPC option that refuses compressed requests. gRPC would inflate them before anything here sees them.
NO_COMPRESSION: Final = ("grpc.compression_enabled_algorithms_bitset", 1)

#: So many bytes of packed varints count as one field. Each byte may become a number of 8 bytes, in an array that doubles.
_PACKED_BYTES: Final = 16
#: The wire types, without those of groups, which proto3 lacks. Those of fixed width have their bytes here.
_VARINT, _DELIMITED, _WIDTHS = 0, 2, {1: 8, 5: 4}
_NO_VARINTS: Final = frozenset(
    getattr(FieldDescriptor, f"TYPE_{name}")
    for name in ("BYTES", "STRING", "FLOAT", "DOUBLE", "FIXED32", "FIXED64", "SFIXED32", "SFIXED64")
)


class TooManyFields(DecodeError):
    """A message would cost too much."""


def decode(kind: type[_M], raw: bytes, fields_max: int = FIELDS_MAX) -> _M:
    """Raises DecodeError."""
    if len(raw) > 2 * fields_max:
        check(kind, raw, fields_max)
    return kind.FromString(raw)


def check(kind: type[Message], raw: bytes, fields_max: int = FIELDS_MAX) -> int:
    """Count the fields of a message without decoding it. Raises DecodeError, at the latest after `fields_max` of them."""
    left, parts = fields_max, [(kind.DESCRIPTOR, 0, len(raw))]
    try:
        while parts and left >= 0:
            descriptor, at, end = parts.pop()
            inner = _inner(descriptor)
            while at < end and (left := left - 1) >= 0:
                tag, at = (raw[at], at + 1) if raw[at] < 0x80 else _varint(raw, at)
                if (wire_type := tag & 7) == _VARINT:
                    at = at + 1 if raw[at] < 0x80 else at + 2 if raw[at + 1] < 0x80 else _varint(raw, at)[1]
                elif wire_type == _DELIMITED:
                    size, at = (raw[at], at + 1) if raw[at] < 0x80 else _varint(raw, at)
                    at += size
                    if (part := inner.get(tag, False)) is None:
                        left -= size // _PACKED_BYTES
                    elif part:
                        parts.append((part, at - size, at))
                elif wire_type in _WIDTHS:
                    at += _WIDTHS[wire_type]
                else:
                    raise DecodeError(f"a field has the wire type {wire_type}")
            if at > end:
                raise DecodeError("a field is longer than its message")
    except IndexError:
        raise DecodeError("the message ends within a field") from None
    if left < 0:
        raise TooManyFields(f"a {kind.DESCRIPTOR.name} has more than {fields_max} fields, which is the limit")
    return fields_max - left


def outline(raw: bytes, fields_max: int) -> Iterator[tuple[int, int]]:
    """The first fields of a message: the number of each, and its value if that is a varint. Stops at invalid bytes."""
    at = 0
    with contextlib.suppress(IndexError, DecodeError):
        for _ in range(fields_max):
            tag, at = _varint(raw, at)
            value, at = (0, at + _WIDTHS[tag & 7]) if tag & 7 in _WIDTHS else _varint(raw, at)
            yield tag >> 3, value
            at += value if tag & 7 == _DELIMITED else 0


def deserializer(generated: Any) -> Any:
    """Replace a `request_deserializer` of gRPC's generated code."""
    return lambda raw: decode(generated.__self__, raw)


@cache
def _inner(descriptor: Any) -> dict[int, Any]:
    """By tag, the fields whose contents count: the descriptor of a sub-message or of a map's entry, or None for varints."""
    return {one.number << 3 | _DELIMITED: one.message_type for one in descriptor.fields if one.type not in _NO_VARINTS}


def _varint(raw: bytes, at: int) -> tuple[int, int]:
    """The number at `at`, and where it ends."""
    value = shift = 0
    while (byte := raw[at]) >= 0x80:
        value, at = value | (byte & 0x7F) << shift, at + 1
        if (shift := shift + 7) > 63:
            raise DecodeError("a number has more than ten bytes")
    return value | byte << shift, at + 1
