"""A tenant that does its worst with batches of gRPC calls: costly, abandoned, and damaged ones, at all nodes at once."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from contextlib import AsyncExitStack
from typing import Any

import grpc

from keelfs.admin.node.local_plan import LocalPlan
from keelfs.core.model import XATTR_VALUE_MAX
from keelfs.protos import meta_service_pb2 as api
from keelfs.protos.meta_service_pb2_grpc import MetaStub
from tests.kit.budget import Budget
from tests.kit.real.cluster import VOLUME
from tests.kit.waiting import DEADLINE_S

_TOP = "claims/hostile"
_DEPTH = 500
_CODES = {code.value[0]: code.name for code in grpc.StatusCode}


def _requests(rng: random.Random, deep: int) -> list[dict[str, Any]]:
    """Return one request of each costly or forbidden kind."""
    name = str(rng.randrange(50))
    return [
        {"get_attr": {"inode": deep}},
        {"get_attr": {"inode": rng.getrandbits(rng.choice((4, 64)))}},
        {"lookup": {"path": _TOP + "/d" * _DEPTH}},
        {"read_dir": {"inode": deep, "with_attributes": True}},
        {"get_xattr": {"inode": deep, "name": "user.large"}},
        {"set_xattr": {"inode": deep, "name": "user.large", "value": bytes(XATTR_VALUE_MAX)}},
        {"create": {"inode": deep, "path": name, "request_id": name}},
        {"mk_dir": {"path": f"claims/innocent/{name}.hostile"}},
        {"rename": {"inode": deep, "path": name, "new_path": f"claims/innocent/{name}.hostile"}},
    ]


def _batch(rng: random.Random, deep: int) -> bytes:
    kinds = rng.sample(_requests(rng, deep), rng.choice((1, 3)))
    requests = rng.choices(kinds, k=rng.choice((2, 16, 128)))
    raw = bytearray(api.BatchRequest(volume=VOLUME, requests=requests).SerializeToString())
    for _ in range(rng.choice((0, 0, 1, 8))):
        raw[rng.randrange(len(raw))] = rng.randrange(256)
    return bytes(raw)


async def _attack(plan: LocalPlan, token: str, budget: Budget) -> Counter[str]:
    credentials = grpc.ssl_channel_credentials((plan.certs / "ca.crt").read_bytes())
    metadata, outcomes = (("authorization", f"Bearer {token}"),), Counter[str]()

    async def send(channel: grpc.aio.Channel, raw: bytes, timeout_s: float) -> None:
        try:
            reply = await channel.unary_unary("/keelfs.meta.v1.Meta/Batch")(raw, metadata=metadata, timeout=timeout_s)
            outcomes.update(_CODES[response.error.code] for response in api.BatchResponse.FromString(reply).responses)
        except grpc.aio.AioRpcError as error:
            outcomes[error.code().name] += 1

    async with AsyncExitStack() as stack:
        channels = [await stack.enter_async_context(grpc.aio.secure_channel(at, credentials)) for at in plan.admin_addresses]
        meta: Any = MetaStub(channels[0])
        deep = (await meta.Lookup(api.LookupRequest(volume=VOLUME, path=_TOP), metadata=metadata)).attributes.inode
        for _ in range(_DEPTH):
            deep = (await meta.MkDir(api.MkDirRequest(volume=VOLUME, inode=deep, path="d"), metadata=metadata)).attributes.inode
        for rng in map(random.Random, budget.seeds()):
            # Each kind also goes alone, because the flood may use up the token's limit on calls.
            raw = api.BatchRequest(volume=VOLUME, requests=[*_requests(rng, deep), {}]).SerializeToString()
            await send(rng.choice(channels), raw, DEADLINE_S)
            await asyncio.gather(
                *[send(rng.choice(channels), _batch(rng, deep), rng.choice((0.01, 0.2, 3))) for _ in range(40)]
            )
    return outcomes


def run(plan: LocalPlan, token: str, budget: Budget) -> Counter[str]:
    """Attack with a token for the directory claims/hostile. Returns how often each status code has occurred."""
    return asyncio.run(_attack(plan, token, budget))
