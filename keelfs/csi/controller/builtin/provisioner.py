"""Creates a volume for each new claim, and deletes it when its PersistentVolume is released.

Between CreateVolume and the creation of the PersistentVolume, a ConfigMap in the driver's namespace records the attempt. If the
controller crashes there and the claim is deleted, the attempt still leads to the volume. The PersistentVolume keeps its
finalizer until the attempt is gone. So an attempt without a PersistentVolume is of a volume that nobody has used.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from grpc import StatusCode

from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.csi import names
from keelfs.csi.api import CLAIM, CONFIG_MAP, PERSISTENT_VOLUME, STORAGE_CLASS
from keelfs.csi.controller.builtin import claims, secret_names
from keelfs.csi.controller.builtin.objects import annotation, at, is_deleted, reported, set_finalizer
from keelfs.csi.controller.handles import Handle
from keelfs.csi.parameters import ClassParameters
from keelfs.csi.serving import code_of
from keelfs.protos import csi_pb2 as csi

if TYPE_CHECKING:
    from keelfs.csi.api import Api, Json
    from keelfs.csi.controller.builtin.secret_names import SecretName
    from keelfs.csi.controller.service import Controller
    from keelfs.csi.watched import Watched

ATTEMPT: Final = f"{names.PREFIX}provisioning"  # the label of the ConfigMaps
_UNCERTAIN: Final = (StatusCode.UNAVAILABLE, StatusCode.ABORTED, StatusCode.INTERNAL)

_log = get_logger(__name__)


class Provisioner:
    """The key of a claim, of its attempt and of its PersistentVolume is the name of the last."""

    def __init__(self, api: Api, service: Controller, claimed: Watched, attempts: Watched, volumes: Watched) -> None:
        self._api = api
        self._service = service
        self._claims = claimed.objects
        self._attempts = attempts.objects
        self._volumes = volumes.objects

    async def reconcile(self, name: str) -> None:
        if name in self._volumes:
            await self._reclaim(self._volumes[name])
            return
        claim = self._claims.get(name)
        if name not in self._attempts and not (claim and claims.needs_volume(claim)):
            return
        if await self._api.get(PERSISTENT_VOLUME, name) is not None:
            return  # the watch brings it
        attempt = await self._api.get(CONFIG_MAP, name, self._api.namespace)
        if known := at(claim, "metadata") or (attempt and json.loads(attempt["data"]["claim"])):
            claim = await self._api.get(CLAIM, known["name"], known["namespace"])
        if claim is not None and claims.volume_name(claim) == name and claims.needs_volume(claim):
            async with reported(self._api, claim, "ProvisioningFailed"):
                await self._provision(claim, attempt)
        elif attempt is not None:
            async with reported(self._api, attempt, "CleanupFailed"):
                await self._abandon(attempt)

    async def _provision(self, claim: Json, earlier: Json | None) -> None:
        api, name, class_name = self._api, claims.volume_name(claim), claim["spec"].get("storageClassName", "")
        storage_class = await api.get(STORAGE_CLASS, class_name)
        if storage_class is None or storage_class["provisioner"] != names.DRIVER:
            raise ClientError(f"there is no StorageClass {class_name!r} for KeelFS; create it, or use another class")
        if claims.waits_for_pod(claim, storage_class):
            return
        secret = claims.secret_for("provisioner", claim, storage_class)
        if secret is None or claims.secret_for("node-stage", claim, storage_class) is None:
            raise ClientError(f"the class needs {names.CSI_PREFIX}provisioner-secret-name and node-stage-secret-name; add them")
        request = await claims.request_for(api, claim, storage_class)
        request.secrets.update(await secret.read(api))
        is_first = await self._begin(_attempt(claim, storage_class, secret), earlier)
        try:
            made = (await self._service.CreateVolume(request)).volume
        except ClientError as error:
            if is_first and code_of(error) not in _UNCERTAIN:
                await self._forget(name)
            raise
        await api.create(PERSISTENT_VOLUME, claims.volume_for(claim, storage_class, made, secret))
        place = f"/{made.volume_context['path']} in volume {made.volume_context['volume']}"
        await api.event(claim, "ProvisioningSucceeded", f"created {place}, with a quota of {made.capacity_bytes} bytes")

    async def _begin(self, attempt: Json, earlier: Json | None) -> bool:
        """Record an attempt. Returns whether it is the first."""
        if earlier is not None and earlier["data"] == attempt["data"]:
            return False
        if earlier is not None:  # the class was replaced, perhaps because the earlier attempt could never work
            try:
                await self._abandon(earlier)
            except ClientError as error:
                _log.warning("an unused volume may be left", volume=earlier["data"]["handle"], why=str(error))
                await self._forget(earlier["metadata"]["name"])
        await self._api.create(CONFIG_MAP, attempt | {"metadata": attempt["metadata"] | {"namespace": self._api.namespace}})
        return True

    async def _abandon(self, attempt: Json) -> None:
        await self._delete(attempt["data"]["handle"], secret_names.from_annotations(attempt, secret_names.OF_VOLUME))
        await self._forget(attempt["metadata"]["name"])

    async def _forget(self, name: str) -> None:
        await self._api.delete(CONFIG_MAP, name, self._api.namespace)

    async def _delete(self, handle: str, secret: SecretName) -> None:
        await self._service.DeleteVolume(csi.DeleteVolumeRequest(volume_id=handle, secrets=await secret.read(self._api)))

    async def _reclaim(self, volume: Json) -> None:
        api, name = self._api, volume["metadata"]["name"]
        if annotation(volume, claims.PROVISIONED_BY) != names.DRIVER:
            return
        has_finalizer = claims.FINALIZER in volume["metadata"].get("finalizers", ())
        keeps_data = not _is_to_be_deleted(volume) or (is_deleted(volume) and not volume["spec"].get("claimRef"))
        if name in self._attempts or (has_finalizer and keeps_data):
            await self._forget(name)
        if keeps_data or not is_deleted(volume):
            await set_finalizer(api, PERSISTENT_VOLUME, volume, claims.FINALIZER, present=not keeps_data)
        if _is_released(volume) and (current := await api.get(PERSISTENT_VOLUME, name)) and _is_released(current):
            async with reported(api, current, "VolumeFailedDelete"):
                await self._delete(
                    current["spec"]["csi"]["volumeHandle"], secret_names.from_annotations(current, secret_names.OF_VOLUME)
                )
            await api.delete(PERSISTENT_VOLUME, name, uid=current["metadata"]["uid"])
            changes = {"metadata": {"$deleteFromPrimitiveList/finalizers": [claims.FINALIZER]}}
            if claims.FINALIZER in current["metadata"].get("finalizers", ()):
                await api.patch(PERSISTENT_VOLUME, name, "", changes, strategic=True)


def _attempt(claim: Json, storage_class: Json, secret: SecretName) -> Json:
    name = claims.volume_name(claim)
    data = {
        "handle": str(Handle.of_volume(name, ClassParameters.parse(storage_class.get("parameters", {})))),
        "claim": json.dumps({key: claim["metadata"][key] for key in ("name", "namespace")}),
        "class": storage_class["metadata"]["uid"],
    }
    metadata = {"name": name, "labels": {ATTEMPT: "true"}, "annotations": secret.annotations(secret_names.OF_VOLUME)}
    return {"metadata": metadata, "data": data}


def _is_to_be_deleted(volume: Json) -> bool:
    """Whether the data goes with the claim."""
    return bool(volume["spec"].get("persistentVolumeReclaimPolicy") == "Delete")


def _is_released(volume: Json) -> bool:
    """An administrator who removes or changes the claimRef wants to use the data again; the phase follows later."""
    return (
        _is_to_be_deleted(volume)
        and at(volume, "status", "phase") == "Released"
        and bool(at(volume, "spec", "claimRef", "uid"))
    )
