"""Stands in for csi-resizer."""

from __future__ import annotations

from argparse import Namespace

from keelfs.csi.api import CLAIM, PERSISTENT_VOLUME, Json
from keelfs.csi.names import DRIVER
from keelfs.csi.parameters import quantity
from tests.kubernetes.stand_ins.objects import at, binary_quantity
from tests.kubernetes.stand_ins.queue import Duty
from tests.kubernetes.stand_ins.sidecar import Sidecar


async def run(given: Namespace) -> None:
    own = Resizer("resizer", given)
    await own.serve(given.workers, Duty(CLAIM, _has_grown, own.expand, "VolumeResizeFailed"))


class Resizer(Sidecar):
    async def expand(self, claim: Json) -> None:
        name, size = claim["spec"]["volumeName"], claim["spec"]["resources"]["requests"]
        source = at(await self.api.get(PERSISTENT_VOLUME, name), "spec", "csi")
        if at(source, "driver") == DRIVER:
            wanted = {"volume_id": source["volumeHandle"], "capacity_range": {"required_bytes": quantity(size["storage"])}}
            grown = await self.call("ControllerExpandVolume", source.get("controllerExpandSecretRef"), **wanted)
            size = {"storage": binary_quantity(grown.capacity_bytes)}
            await self.api.patch(PERSISTENT_VOLUME, name, "", {"spec": {"capacity": size}})
            metadata = claim["metadata"]
            await self.api.patch(CLAIM, metadata["name"], metadata["namespace"], {"status": {"capacity": size}}, status=True)


def _has_grown(claim: Json) -> bool:
    has = at(claim, "status", "capacity", "storage")
    return bool(has) and quantity(claim["spec"]["resources"]["requests"]["storage"]) > quantity(has)
