"""The kinds, annotations and finalizers by which the standard controllers work together."""

from __future__ import annotations

from typing import Any, Final

from keelfs.csi.api import Api, Json, ResourceKind

SNAPSHOT: Final = ResourceKind("snapshot.storage.k8s.io/v1", "VolumeSnapshot", "volumesnapshots")
SNAPSHOT_CLASS: Final = ResourceKind(SNAPSHOT.api_version, "VolumeSnapshotClass", "volumesnapshotclasses")
CONTENT: Final = ResourceKind(SNAPSHOT.api_version, "VolumeSnapshotContent", "volumesnapshotcontents")

CONTENT_FINALIZER: Final = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection"
BEING_CREATED: Final = "snapshot.storage.kubernetes.io/volumesnapshot-being-created"
BEING_DELETED: Final = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted"
SECRET_OF_CONTENT: Final = "snapshot.storage.kubernetes.io/deletion-secret-"


def at(resource: Json | None, *keys: str) -> Any:
    """A nested field; None if it is missing."""
    value: Any = resource
    for key in keys:
        value = value.get(key) if value else None
    return value


def binary_quantity(size: int) -> str:
    """Format a number of bytes in the largest binary unit that divides it, such as "8Mi"."""
    units = ("", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei")
    power = max(power for power in range(len(units)) if size % 1024**power == 0) if size else 0
    return f"{size // 1024**power}{units[power]}"


def reference_to(resource: Json) -> Json:
    metadata = {key: resource["metadata"][key] for key in ("name", "namespace", "uid")}
    return {"apiVersion": resource["apiVersion"], "kind": resource["kind"], **metadata}


def secret_in(strings: Json | None, prefix: str) -> Json:
    """The name and namespace of a Secret, from parameters or annotations; empty if they name none."""
    return {key: value for key in ("name", "namespace") if (value := at(strings, prefix + key))}


def prefixed(prefix: str, strings: Json) -> Json:
    return {prefix + key: value for key, value in strings.items()}


def has_finalizer(resource: Json, name: str) -> bool:
    return name in resource["metadata"].get("finalizers", ())


async def set_finalizer(api: Api, kind: ResourceKind, resource: Json, name: str, *, present: bool) -> None:
    """Add or remove a finalizer. This updates the object, which needs more rights than patching its status."""
    if has_finalizer(resource, name) != present:
        others = [finalizer for finalizer in resource["metadata"].get("finalizers", ()) if finalizer != name]
        await api.replace(kind, resource | {"metadata": resource["metadata"] | {"finalizers": others + [name] * present}})
