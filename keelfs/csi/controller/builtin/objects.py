"""What the built-in controllers read in Kubernetes objects, and how they report to users."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator
from http import HTTPStatus
from typing import Any, Final

from keelfs.base.errors import ClientError
from keelfs.csi.api import CLAIM, PERSISTENT_VOLUME, Api, ApiError, Json, Kind, timestamp
from keelfs.csi.names import DRIVER, PROBLEM
from keelfs.csi.parameters import quantity

_BYTES_MAX: Final = 2**63 - 1
_MESSAGE_MAX: Final = 1024


def at(one: Json | None, *keys: str) -> Any:
    """A nested field; None if it is missing."""
    found: Any = one
    for key in keys:
        found = found.get(key) if found else None
    return found


def annotation(one: Json | None, key: str) -> str:
    return at(one, "metadata", "annotations", key) or ""


def is_deleted(one: Json) -> bool:
    return "deletionTimestamp" in one["metadata"]


def is_ours(volume: Json | None) -> bool:
    return bool(at(volume, "spec", "csi", "driver") == DRIVER)


def size_of(text: str | None) -> int:
    """In bytes, as far as a CSI request can hold them."""
    return min(quantity(text or "0"), _BYTES_MAX)


def reference_to(one: Json) -> Json:
    return {"apiVersion": one["apiVersion"], "kind": one["kind"]} | {
        key: one["metadata"][key] for key in ("name", "namespace", "uid")
    }


async def volume_of(api: Api, name: str, namespace: str) -> Json:
    """The PersistentVolume of a claim. A user can name any volume in a claim, so it must point back. Raises ClientError."""
    claim = await api.get(CLAIM, name, namespace)
    if claim is None:
        raise ClientError(f"the claim {name} does not exist in namespace {namespace}; correct the name")
    volume = await api.get(PERSISTENT_VOLUME, claim["spec"].get("volumeName", ""))
    if volume is None or at(volume, "spec", "claimRef", "uid") != claim["metadata"]["uid"]:
        raise ClientError(f"the claim {name} is not bound yet; see `kubectl describe pvc {name}`")
    return volume


async def set_finalizer(api: Api, kind: Kind, one: Json, finalizer: str, *, present: bool) -> None:
    """Refused if the object has changed since it was read."""
    metadata = one["metadata"]
    others = [name for name in metadata.get("finalizers", ()) if name != finalizer]
    if present != (finalizer in metadata.get("finalizers", ())):
        changes = {"finalizers": [*others, finalizer] if present else others, "resourceVersion": metadata["resourceVersion"]}
        await api.patch(kind, metadata["name"], "", {"metadata": changes})


def problem_of(claim: Json) -> Json:
    return next((one for one in at(claim, "status", "conditions") or () if one["type"] == PROBLEM), {})


async def set_problem(api: Api, claim: Json, reason: str, message: str = "") -> None:
    """Set the claim's condition, or remove it if `reason` is empty."""
    known, metadata, message = problem_of(claim), claim["metadata"], message[:_MESSAGE_MAX]
    if (known.get("reason", ""), known.get("message", "")) == (reason, message):
        return
    condition = {"status": "True", "reason": reason, "message": message, "lastTransitionTime": timestamp(time.time())}
    changes = {"status": {"conditions": [{"type": PROBLEM, **(condition if reason else {"$patch": "delete"})}]}}
    await api.patch(CLAIM, metadata["name"], metadata["namespace"], changes, status=True, strategic=True)


@contextlib.asynccontextmanager
async def reported(api: Api, about: Json, reason: str) -> AsyncIterator[None]:
    """Show a failure as an event, and on a claim also as its condition. The failure is raised again."""
    try:
        yield
    except ClientError as error:
        if not (isinstance(error, ApiError) and error.status == HTTPStatus.CONFLICT):  # the next attempt reads the change
            await api.event(about, reason, str(error), warning=True)
            if about["kind"] == CLAIM.name:
                await set_problem(api, about, reason, str(error))
        raise
