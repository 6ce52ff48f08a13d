"""The health checks of claims. tests/kubernetes runs them against a real API server."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock

import pytest

from keelfs.csi.api import ApiError, Json, ResourceKind, ResourceList
from keelfs.csi.controller import health
from keelfs.csi.names import PROBLEM
from keelfs.protos import admin_pb2
from tests.kit.csi.objects import bound

SECRET = "volume.kubernetes.io/provisioner-deletion-secret-"


def api_with(*teams: str, path: str = "", **status: Any) -> AsyncMock:
    """Return a mock API in which each team has a claim and its own Secret."""
    objects: list[Json] = []
    for team in teams:
        claim, volume = bound("data", team, path=path or f"claims/{team}/data")
        claim["metadata"]["resourceVersion"], claim["status"] = "7", claim["status"] | status
        volume["metadata"]["annotations"] = {f"{SECRET}name": "own", f"{SECRET}namespace": team}
        objects += (claim, volume)

    async def pages(kind: ResourceKind) -> AsyncIterator[ResourceList]:
        yield ResourceList([resource for resource in objects if resource["kind"] == kind.name], "")

    return AsyncMock(pages=pages)


def warned(api: AsyncMock) -> list[tuple[str, str]]:
    return [(call.args[0]["metadata"]["namespace"], call.args[1]) for call in api.event.mock_calls]


@pytest.mark.full
async def test_an_error_with_one_secret_does_not_stop_the_check_of_other_claims(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "_quotas", AsyncMock(side_effect=[ValueError(), {}]))
    await health.check(api := api_with("first", "next"))
    assert warned(api) == [("next", "VolumeMissing")]


async def test_a_claim_that_another_replica_has_changed_gets_no_second_event(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "_quotas", AsyncMock(return_value={}))
    api = api_with("first", "next")
    api.patch.side_effect = [ApiError("the object has been modified", 409), {}]
    await health.check(api)
    assert api.patch.call_args.args[3]["metadata"] == {"resourceVersion": "7"}
    assert warned(api) == [("next", "VolumeMissing")]


async def test_a_snapshot_claim_without_a_quota_is_not_reported_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "_quotas", AsyncMock(return_value={}))
    await health.check(api := api_with("team", path="claims/source/.snapshots/s"))
    assert not warned(api)


async def test_the_condition_of_a_claim_that_is_healthy_again_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "_quotas", AsyncMock(return_value={"/claims/team/data": admin_pb2.Quota()}))
    await health.check(api := api_with("team", conditions=[{"type": PROBLEM, "reason": "VolumeNearlyFull"}]))
    assert api.patch.call_args.args[3]["status"] == {"conditions": [{"type": PROBLEM, "$patch": "delete"}]}
    assert not warned(api)
