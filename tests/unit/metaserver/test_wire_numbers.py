"""No number in a client's request may crash the core, because an exception would stop every server that applies the entry."""

from __future__ import annotations

import random
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from keelfs.core import entry as e
from keelfs.core.errors import FsError
from keelfs.core.invariants import check
from keelfs.protocol import wire
from keelfs.protos import meta_pb2
from tests.kit.core.core_world import World

ROUNDS = 400
_ROOT = e.Cred(0, 0, skip_checks=True)
EDGES = [0, 1, 2, 7, 255, 4096, *[(1 << bits) + off for bits in (16, 26, 31, 32, 40, 57, 62, 63, 64) for off in (-1, 0, 1)]]


def _number(rng: random.Random, field: FieldDescriptor, inodes: list[int]) -> int:
    kind = field.type
    if kind == field.TYPE_ENUM:
        return min(rng.choice((*EDGES, -1)), (1 << 31) - 1)
    signed = kind in (field.TYPE_SFIXED64, field.TYPE_SINT64, field.TYPE_INT64)
    wide = kind not in (field.TYPE_UINT32, field.TYPE_FIXED32)
    if field.name.rstrip("2") in ("ino", "parent", "inodes"):
        return rng.choice(inodes)
    number = rng.choice(EDGES) * (rng.choice((1, -1)) if signed else 1)
    low, high = (-(1 << 63), (1 << 63) - 1) if signed else (0, (1 << (64 if wide else 32)) - 1)
    return max(low, min(high, number))


def _fill(rng: random.Random, message: Any, inodes: list[int]) -> None:
    message.SetInParent()
    for field in message.DESCRIPTOR.fields:
        if rng.random() < 0.3 and field.name not in ("ino", "parent", "name"):
            continue
        count = rng.randrange(3) if field.is_repeated else 1
        for _ in range(count):
            if field.type == field.TYPE_MESSAGE:
                inner: Message = getattr(message, field.name)
                _fill(rng, inner.add() if field.is_repeated else inner, inodes)  # type: ignore[attr-defined]
                continue
            value: object = rng.choice((b"f", b"new", b"d", b"user.a"))
            if field.type == field.TYPE_BOOL:
                value = rng.random() < 0.5
            elif field.type == field.TYPE_STRING:
                value = rng.choice(("", "job", "a b"))
            elif field.type != field.TYPE_BYTES:
                value = _number(rng, field, inodes)
            if field.is_repeated:
                getattr(message, field.name).append(value)
            else:
                setattr(message, field.name, value)


@pytest.mark.full
@pytest.mark.parametrize("kind", wire.CHANGES)
def test_extreme_numbers_in_a_request_never_crash_the_core(kind: str) -> None:
    rng = random.Random(kind)
    refused = succeeded = 0
    for _ in range(ROUNDS // 20):
        world = World('{"inline_bytes": 4096}')
        for id_kind in (e.INODE_IDS, e.SLICE_IDS):
            world.do(e.AllocateIds(id_kind, 300))
        file = world.do(e.Create(world.root, b"f", 0o644, 0, True, _ROOT)).inode
        assert file is not None
        world.do(e.MkDir(world.root, b"d", 0o755, 0, _ROOT))
        for _ in range(20):
            request = meta_pb2.Request(seq=1)
            _fill(rng, getattr(request, kind), [world.root, file.ino, file.ino + 1, 99])
            request = meta_pb2.Request.FromString(request.SerializeToString())
            try:
                result = world.do(wire.accept(request, kind))
            except FsError:
                refused += 1
                continue
            wire.encode_result(meta_pb2.ServerFrame(), 1, kind, result)
            refused, succeeded = refused + bool(result.errno), succeeded + (not result.errno)
        assert not list(check(world.txn))
    assert refused + succeeded == ROUNDS
