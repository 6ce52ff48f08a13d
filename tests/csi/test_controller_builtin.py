"""The rules of the built-in controllers that need no cluster. tests/kubernetes has the rest."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock

import pytest

from keelfs.base.errors import ClientError
from keelfs.base.retry import RetryPolicy
from keelfs.csi.api import CLAIM, CSI_NODE, NODE, ApiError, Json, Kind
from keelfs.csi.controller.builtin import claims, health, secret_names
from keelfs.csi.controller.builtin.work_queue import WorkQueue
from tests.csi.objects import bound
from tests.waiting import until


def claim(**spec: Any) -> Json:
    notes = {
        "key": "mine",
        "volume.kubernetes.io/selected-node": "n1",
        "volume.kubernetes.io/storage-provisioner": "csi.keelfs.io",
    }
    metadata = {"name": "data", "namespace": "team", "uid": "1", "annotations": notes}
    return {"kind": CLAIM.name, "metadata": metadata, "spec": {"accessModes": ["ReadWriteOncePod"], **spec}}


@pytest.mark.parametrize(
    ("name", "namespace", "found"),
    [
        ("of-${pvc.namespace}", "keelfs", ("of-team", "keelfs")),
        ("${pv.name}", "keelfs", ("pvc-1", "keelfs")),
        ("${pvc.name}-${pvc.annotations['key']}", "${pvc.namespace}", ("data-mine", "team")),
        ("${pvc.name}", "keelfs", None),
        ("${pvc.annotations['key']}", "keelfs", None),
        ("secret", "${pvc.name}", None),
        ("secret", "", None),
    ],
)
def test_users_choose_a_secret_only_in_their_own_namespace(name: str, namespace: str, found: tuple[str, str] | None) -> None:
    given = {"csi.storage.k8s.io/node-stage-secret-name": name, "csi.storage.k8s.io/node-stage-secret-namespace": namespace}
    if found:
        assert claims.secret_for("node-stage", claim(), {"parameters": given}) == found
    else:
        with pytest.raises(ClientError, match="is not a name"):
            claims.secret_for("node-stage", claim(), {"parameters": given})


class Nodes:
    async def get(self, kind: Kind, name: str) -> Json:
        drivers = [{"name": "other", "topologyKeys": ["rack"]}, {"name": "csi.keelfs.io", "topologyKeys": ["zone"]}]
        return {CSI_NODE: {"spec": {"drivers": drivers}}, NODE: {"metadata": {"labels": {"zone": "a", "rack": "7"}}}}[kind]


async def test_the_first_pod_gives_a_claim_its_place_and_another_namespace_no_source() -> None:
    api: Any = Nodes()
    request = await claims.request_for(api, claim(), {"parameters": {"topology": "first"}})
    assert [dict(one.segments) for one in request.accessibility_requirements.preferred] == [{"zone": "a"}]
    with pytest.raises(ClientError, match="another namespace"):
        await claims.request_for(api, claim(dataSourceRef={"kind": CLAIM.name, "name": "data", "namespace": "victim"}), {})


def test_the_claim_of_a_volume_populator_is_left_to_it() -> None:
    assert claims.needs_volume(claim())
    assert not claims.needs_volume(claim(dataSourceRef={"apiGroup": "example.org", "kind": "Archive", "name": "a"}))


def test_a_name_from_a_user_cannot_lead_to_another_path_of_the_api() -> None:
    for name in ("../../victim/persistentvolumeclaims/data", "..", "a%2Fb", "a?watch=1"):
        with pytest.raises(ApiError):
            CLAIM.path("team", name)


async def test_a_key_runs_again_after_a_failure_or_a_change_but_never_twice_at_a_time() -> None:
    seen: list[str] = []

    async def reconcile(key: str) -> None:
        seen.append("begin")
        if len(seen) == 1:
            queue.add(key)
        await asyncio.sleep(0)
        seen.append("end")
        if len(seen) in (4, 6):
            raise (ClientError if len(seen) == 4 else KeyError)("it fails")

    queue = WorkQueue(reconcile, RetryPolicy(0.001, 0.002))
    running = asyncio.create_task(queue.run())
    queue.add("key")
    queue.add("key")
    await until(lambda: len(seen) >= 8)
    running.cancel()
    await asyncio.wait([running])
    assert seen == 4 * ["begin", "end"]


async def test_a_claim_that_cannot_be_changed_does_not_hide_the_health_of_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "_quotas", lambda *_: {})
    monkeypatch.setattr(secret_names.SecretName, "read", AsyncMock(return_value={"servers": "meta", "insecure": "true"}))
    api, claimed, volumes = AsyncMock(), {}, {}
    api.patch.side_effect = [ApiError("denied by a policy", 403), {}]
    for name in ("first", "next"):
        claimed[name], volumes[name] = bound(name)
        volumes[name]["metadata"]["annotations"] = secret_names.SecretName("a", "b").annotations(secret_names.OF_VOLUME)
    await health.check(api, claimed, volumes)
    assert [call.args[:2] for call in api.event.mock_calls] == [(claimed["next"], "VolumeMissing")]
