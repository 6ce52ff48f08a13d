"""Raises the quota of a claim whose request has grown. Running pods get the space at once."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from keelfs.csi.api import CLAIM, PERSISTENT_VOLUME
from keelfs.csi.controller.builtin import secret_names
from keelfs.csi.controller.builtin.objects import at, is_ours, problem_of, reported, set_problem, size_of, volume_of
from keelfs.csi.controller.builtin.secret_names import SecretName
from keelfs.protos import csi_pb2 as csi

if TYPE_CHECKING:
    from keelfs.csi.api import Api, Json
    from keelfs.csi.controller.service import Controller
    from keelfs.csi.watched import Watched


@dataclass(frozen=True, slots=True)
class Resizer:
    api: Api
    service: Controller
    claims: Watched

    async def reconcile(self, key: str) -> None:
        claim = self.claims.objects.get(key)
        if claim is None or at(claim, "status", "phase") != "Bound":
            return
        wanted = at(claim, "spec", "resources", "requests", "storage")
        if size_of(wanted) > size_of(at(claim, "status", "capacity", "storage")):
            volume = await volume_of(self.api, claim["metadata"]["name"], claim["metadata"]["namespace"])
            if is_ours(volume):
                async with reported(self.api, claim, "VolumeResizeFailed"):
                    await self._expand(claim, volume, wanted)
        elif problem_of(claim).get("reason") in ("ProvisioningFailed", "VolumeResizeFailed"):
            await set_problem(self.api, claim, "")

    async def _expand(self, claim: Json, volume: Json, wanted: str) -> None:
        api, source = self.api, volume["spec"]["csi"]
        given = source.get("controllerExpandSecretRef")
        secret = SecretName(**given) if given else secret_names.from_annotations(volume, secret_names.OF_VOLUME)
        request = csi.ControllerExpandVolumeRequest(volume_id=source["volumeHandle"])
        request.capacity_range.required_bytes = size_of(wanted)
        request.secrets.update(await secret.read(api) if secret.name else {})
        quota = (await self.service.ControllerExpandVolume(request)).capacity_bytes
        size = {"storage": wanted if quota == size_of(wanted) else str(quota)}
        await api.patch(PERSISTENT_VOLUME, volume["metadata"]["name"], "", {"spec": {"capacity": size}})
        changes = {"metadata": {"uid": claim["metadata"]["uid"]}, "status": {"capacity": size}}
        await api.patch(CLAIM, claim["metadata"]["name"], claim["metadata"]["namespace"], changes, status=True)
        await api.event(claim, "VolumeResizeSuccessful", f"the quota is {quota} bytes now")
