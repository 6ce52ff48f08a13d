"""Stands in for csi-resizer."""

from __future__ import annotations

from argparse import Namespace

from keelfs.csi.api import CLAIM, PERSISTENT_VOLUME, Json
from keelfs.csi.names import DRIVER
from keelfs.csi.parameters import quantity
from tests.kubernetes.stand_ins.objects import at, binary_quantity
from tests.kubernetes.stand_ins.queue import Duty
from tests.kubernetes.stand_ins.sidecar import Sidecar


async def run(args: Namespace) -> None:
    resizer = Resizer("resizer", args)
    await resizer.serve(args.workers, Duty(CLAIM, _has_grown, resizer.expand, "VolumeResizeFailed"))


class Resizer(Sidecar):
    async def expand(self, claim: Json) -> None:
        name, size = claim["spec"]["volumeName"], claim["spec"]["resources"]["requests"]
        source = at(await self.api.get(PERSISTENT_VOLUME, name), "spec", "csi")
        if at(source, "driver") == DRIVER:
            request = {"volume_id": source["volumeHandle"], "capacity_range": {"required_bytes": quantity(size["storage"])}}
            response = await self.call("ControllerExpandVolume", source.get("controllerExpandSecretRef"), **request)
            size = {"storage": binary_quantity(response.capacity_bytes)}
            await self.api.patch(PERSISTENT_VOLUME, name, "", {"spec": {"capacity": size}})
            metadata = claim["metadata"]
            await self.api.patch(CLAIM, metadata["name"], metadata["namespace"], {"status": {"capacity": size}}, status=True)


def _has_grown(claim: Json) -> bool:
    capacity = at(claim, "status", "capacity", "storage")
    return bool(capacity) and quantity(claim["spec"]["resources"]["requests"]["storage"]) > quantity(capacity)
