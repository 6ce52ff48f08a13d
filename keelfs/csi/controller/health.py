"""Notifies the owner of a claim when its directory is almost full or has disappeared, even if no pod uses it.

The standard CSI health monitor cannot do this, because its calls carry no Secret. The check lists the quotas once per Secret
and KeelFS volume, instead of once per claim. Every replica of the controller runs the check, but only the replica that changes
a claim's condition sends the event.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import defaultdict
from typing import Final, NamedTuple

from keelfs.admin.volume.quota_view import fullness
from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.base.wording import size_text
from keelfs.core.space.fullness import NEARLY_FULL
from keelfs.csi import secret
from keelfs.csi.api import CLAIM, PERSISTENT_VOLUME, SECRET, Api, Json, timestamp
from keelfs.csi.controller.tree import admin_of
from keelfs.csi.names import DRIVER, PROBLEM
from keelfs.csi.parameters import in_snapshot
from keelfs.protos import admin_pb2, text_names

_MESSAGE_MAX: Final = 1024
#: In these annotations of a PersistentVolume, the provisioner keeps the name and the namespace of its Secret.
_SECRET: Final = "volume.kubernetes.io/provisioner-deletion-secret-"

_log = get_logger(__name__)


class _Source(NamedTuple):
    """The Secret and the KeelFS volume with which one list of quotas is fetched."""

    secret_name: str
    secret_namespace: str
    volume: str


async def check_every(api: Api, interval_s: float) -> None:
    """Check the claims at this interval, until cancelled."""
    while True:
        await asyncio.sleep(interval_s)
        try:
            await check(api)
        except ClientError as error:
            _log.warning("cannot list the claims", why=str(error))


async def check(api: Api) -> None:
    """Check all provisioned claims. Raises ClientError if they cannot be listed."""
    problems: dict[str, tuple[str, str]] = {}
    for source, paths in (await _paths(api)).items():
        try:
            quotas = await _quotas(api, source)
        except ClientError as error:
            _log.warning("cannot check the claims", volume=source.volume, why=str(error))
        except Exception:  # one faulty Secret or server must not stop the controller
            _log.exception("cannot check the claims", volume=source.volume)
        else:
            problems |= {name: problem(path, quotas.get(path)) for name, path in paths.items()}
    async for page in api.pages(CLAIM):
        for claim in page.items:
            name = claim["spec"].get("volumeName")
            if name in problems and claim["status"].get("phase") == "Bound":
                try:
                    await _report(api, claim, *problems[name])
                except ClientError as error:
                    _log.warning("cannot report the health of a claim", volume=name, why=str(error))


def problem(path: str, quota: admin_pb2.Quota | None) -> tuple[str, str]:
    """Return the reason and the message for a claim's condition. Both are empty if the claim is healthy."""
    if quota is None:
        return "VolumeMissing", f"{path} was moved or removed, or has lost its quota; ask an administrator to restore it"
    size, inodes, _ = fullness(quota)
    for meter, limit_text in ((size, size_text(size.hard)), (inodes, f"{inodes.hard} inodes")):
        if meter.hard and meter.share >= NEARLY_FULL:
            return "VolumeNearlyFull", f"{NEARLY_FULL:.0%} of {limit_text} is used; delete files, or request more storage"
    return "", ""


async def _paths(api: Api) -> dict[_Source, dict[str, str]]:
    """Return the paths of the provisioned PersistentVolumes that have a quota, by source and PersistentVolume name."""
    paths: dict[_Source, dict[str, str]] = defaultdict(dict)
    async for page in api.pages(PERSISTENT_VOLUME):
        for volume in page.items:
            volume_annotations, csi = volume["metadata"].get("annotations", {}), volume["spec"].get("csi", {})
            attributes = csi.get("volumeAttributes", {})
            source = _Source(
                volume_annotations.get(f"{_SECRET}name", ""),
                volume_annotations.get(f"{_SECRET}namespace", ""),
                attributes.get("volume", ""),
            )
            if csi.get("driver") == DRIVER and all(source) and attributes.get("path") and not in_snapshot(attributes["path"]):
                paths[source][volume["metadata"]["name"]] = f"/{attributes['path']}"
    return paths


async def _quotas(api: Api, source: _Source) -> dict[str, admin_pb2.Quota]:
    """The quotas of a volume, by path."""
    secret_object = await api.get(SECRET, source.secret_name, source.secret_namespace)
    with admin_of(secret.Secret.parse(secret.values(secret_object) if secret_object else {})) as admin:
        return await asyncio.to_thread(
            lambda: {os.fsdecode(text_names.read(quota, "path")): quota for quota in admin.quotas(source.volume)}
        )


async def _report(api: Api, claim: Json, reason: str, message: str) -> None:
    """Set the claim's condition, or remove it if `reason` is empty."""
    metadata, message = claim["metadata"], message[:_MESSAGE_MAX]
    current: Json = next((existing for existing in claim["status"].get("conditions", ()) if existing["type"] == PROBLEM), {})
    if (current.get("reason", ""), current.get("message", "")) == (reason, message):
        return
    condition = {"status": "True", "reason": reason, "message": message, "lastTransitionTime": timestamp(time.time())}
    changes = {
        "metadata": {"resourceVersion": metadata["resourceVersion"]},
        "status": {"conditions": [{"type": PROBLEM, **(condition if reason else {"$patch": "delete"})}]},
    }
    await api.patch(CLAIM, metadata["name"], metadata["namespace"], changes, status=True, strategic=True)
    if reason and reason != current.get("reason"):
        await api.event(claim, reason, message, warning=True)
