"""Tells the owner of a claim when its directory is almost full or has disappeared, even if no pod uses it.

One list of quotas for each Secret and KeelFS volume covers all its claims.
"""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from keelfs.base.console import size_text
from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.csi.api import Api, Json
from keelfs.csi.controller.builtin import secret_names
from keelfs.csi.controller.builtin.objects import at, problem_of, set_problem
from keelfs.csi.controller.builtin.secret_names import SecretName
from keelfs.csi.controller.tree import admin_of
from keelfs.csi.secret import Secret
from keelfs.protos import admin_pb2

_FULL: Final = 0.9
_REASONS: Final = ("", "VolumeMissing", "VolumeNearlyFull")  # it replaces no other condition

_log = get_logger(__name__)


async def check(api: Api, claims: Mapping[str, Json], volumes: Mapping[str, Json]) -> None:
    """Check all provisioned claims. Both maps have the name of the PersistentVolume as their key."""
    groups: dict[tuple[SecretName, str], dict[str, str]] = defaultdict(dict)
    for name, volume in volumes.items():
        secret, place = (
            secret_names.from_annotations(volume, secret_names.OF_VOLUME),
            at(volume, "spec", "csi", "volumeAttributes"),
        )
        if secret.name and at(place, "path") and at(place, "volume"):
            groups[secret, place["volume"]][name] = f"/{place['path']}"
    for (secret, keelfs_volume), paths in groups.items():
        try:
            quotas = await asyncio.to_thread(_quotas, Secret.parse(await secret.read(api)), keelfs_volume)
        except ClientError as error:
            _log.warning("cannot check the claims", volume=keelfs_volume, why=str(error))
            continue
        except Exception:  # one odd Secret or server must not stop the controller
            _log.exception("cannot check the claims", volume=keelfs_volume)
            continue
        for name, path in paths.items():
            if at(claim := claims.get(name, {}), "status", "phase") == "Bound":
                try:
                    await _report(api, claim, *problem(path, quotas.get(path)))
                except ClientError as error:
                    _log.warning("cannot report the health of a claim", volume=name, why=str(error))


def problem(path: str, quota: admin_pb2.Quota | None) -> tuple[str, str]:
    """A reason and a message; both are empty if the claim is healthy."""
    if quota is None:
        return "VolumeMissing", f"{path} was moved or removed, or has lost its quota; ask an administrator to restore it"
    if quota.limits.bytes and quota.bytes_used >= _FULL * quota.limits.bytes:
        return (
            "VolumeNearlyFull",
            f"{_FULL:.0%} of {size_text(quota.limits.bytes)} is used; delete files, or request more storage",
        )
    if quota.limits.inodes and quota.files + quota.dirs >= _FULL * quota.limits.inodes:
        return "VolumeNearlyFull", f"{_FULL:.0%} of {quota.limits.inodes} inodes is used; delete files, or ask an administrator"
    return "", ""


def _quotas(secret: Secret, volume: str) -> dict[str, admin_pb2.Quota]:
    with admin_of(secret) as admin:
        return {os.fsdecode(one.path): one for one in admin.quotas(volume)}


async def _report(api: Api, claim: Json, reason: str, message: str) -> None:
    known = problem_of(claim).get("reason", "")
    if known in _REASONS:
        await set_problem(api, claim, reason, message)
        if reason and reason != known:
            await api.event(claim, reason, message, warning=True)
