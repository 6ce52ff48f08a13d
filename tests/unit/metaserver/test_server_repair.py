"""Repairs through the Admin service: the leader rebuilds its in-memory state afterwards, and harmful repairs are refused."""

from __future__ import annotations

import asyncio
import errno
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from keelfs.core import codec, keys
from keelfs.core.entry import Op, Repair, Result
from keelfs.core.model import KeyChange
from keelfs.metaserver.admin import admin_service as admin_module
from keelfs.metaserver.admin.admin_service import AdminService
from keelfs.metaserver.replica import log_format
from keelfs.protos import raft_pb2
from tests.kit.state_in_memory import MemoryStore


class FakeLeaderState:
    """A fake leader state that records each proposed operation and returns `result`."""

    def __init__(self, result: Result) -> None:
        self.result = result
        self.ops: list[Op] = []
        self.writes = SimpleNamespace(call=self._call)

    async def _call(self, op: Op, by: str) -> Result:
        self.ops.append(op)
        return self.result


def request(key: bytes = keys.orphan(5), value: bytes = codec.MARK) -> raft_pb2.Repair:
    message = raft_pb2.Repair()
    log_format.fill_repair(message, Repair((KeyChange(key, b"", value),)))
    return message


class Refused(Exception):
    """The call was aborted with these values of `keelfs-errno` and `keelfs-reason`."""


class Context:
    identity = "admin"

    async def abort(self, code: grpc.StatusCode, detail: str, trailers: tuple[tuple[str, str], ...]) -> None:
        raise Refused(*[value for _, value in trailers])


def service(log: FakeLeaderState, renew: Any) -> AdminService:
    nothing: Any = None
    config = SimpleNamespace(data_dir=None, reserve_bytes=0)
    resources: Any = SimpleNamespace(store=MemoryStore(), replicator=SimpleNamespace(is_stuck=lambda: False), config=config)
    leadership: Any = SimpleNamespace(opened_s=0.0, leader=None, leader_state=log, renew=renew)
    return AdminService(resources, leadership, nothing)


async def test_leader_state_is_rebuilt_once_after_several_repairs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_module, "RENEW_S", 0.05)
    renewed = asyncio.Event()
    calls = []
    log = FakeLeaderState(Result(count=1))
    admin = service(log, lambda: (calls.append(1), renewed.set()))
    for _ in range(3):
        assert (await admin.Repair(request(), Context())).changes == 1
    assert not calls
    async with asyncio.timeout(30):
        await renewed.wait()
    assert (len(calls), len(log.ops)) == (1, 3)


async def test_a_repair_of_a_key_that_has_changed_is_refused() -> None:
    admin = service(FakeLeaderState(Result(errno.ESTALE, "it has changed")), pytest.fail)
    with pytest.raises(Refused) as refused:
        await admin.Repair(request(), Context())
    assert refused.value.args == (str(errno.ESTALE), "moved-on")


async def test_a_repair_with_an_invalid_value_does_not_reach_the_log() -> None:
    log = FakeLeaderState(Result())
    with pytest.raises(Refused):
        await service(log, pytest.fail).Repair(request(value=b"nonsense"), Context())
    assert not log.ops
