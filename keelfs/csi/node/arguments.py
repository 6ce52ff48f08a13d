"""Checks the arguments of node calls, and derives the mount that a volume needs. Functions raise ClientError."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from grpc import StatusCode

from keelfs.csi.node.record import NodeMountRecord, StagedVolume, digest
from keelfs.csi.parameters import VolumeAttributes, in_snapshot
from keelfs.csi.serving import READ_ONLY_MODES, CsiError, unsupported_reason

if TYPE_CHECKING:
    from keelfs.csi.node.host import Host
    from keelfs.protos import csi_pb2 as csi

_PATH_MAX: Final = 1024
_VOLUME_ID_MAX: Final = 1024
_GROUP_MAX: Final = 2**32 - 2


def require_path(path: str) -> str:
    if not path.startswith("/") or os.path.normpath(path) != path or not path.isprintable() or len(path) > _PATH_MAX:
        raise CsiError(StatusCode.INVALID_ARGUMENT, f"{path[:200]!r} is not a plain absolute path")
    return path


def target_path(host: Host, path: str) -> str:
    """Validate a target path, and return it as the mount table shows it.

    The last component is not resolved, because that would access the mount.
    """
    parent, name = os.path.split(require_path(path))
    real, pods = os.path.join(os.path.realpath(parent), name), os.path.realpath(host.kubelet_dir / "pods")
    if not real.startswith(f"{pods}/"):
        raise CsiError(StatusCode.INVALID_ARGUMENT, f"{path} is not below {pods}; check the chart's value node.kubeletDir")
    return real


def access_mode(capability: csi.VolumeCapability) -> int:
    if problem := unsupported_reason(capability):
        raise CsiError(StatusCode.FAILED_PRECONDITION, problem)
    return capability.access_mode.mode


def group(capability: csi.VolumeCapability) -> int | None:
    """The pod's fsGroup."""
    text = capability.mount.volume_mount_group
    if text and not (text.isascii() and text.isdigit() and len(text) <= 10 and int(text) <= _GROUP_MAX):
        raise CsiError(StatusCode.INVALID_ARGUMENT, "volume_mount_group must be the number of a group")
    return int(text) if text else None


def plan(host: Host, request: csi.NodeStageVolumeRequest) -> tuple[NodeMountRecord, StagedVolume]:
    """Return the record of the mount that a volume needs, and the volume's location in that mount.

    Volumes share a mount only if their Secrets, settings and options are equal.
    """
    if len(request.volume_id) > _VOLUME_ID_MAX:
        raise CsiError(StatusCode.INVALID_ARGUMENT, f"the volume ID is longer than {_VOLUME_ID_MAX} characters")
    mode, attributes = access_mode(request.volume_capability), VolumeAttributes.parse(request.volume_context)
    sharing = host.settings.for_mount(attributes.mount_attributes()).mount_sharing
    # A snapshot needs its own mount: once its directory is removed, a shared mount can no longer reach it.
    if in_snapshot(attributes.path):
        sharing = "claim"
    settings = {**attributes.mount_attributes(), "mountSharing": sharing}
    mount_options = host.settings.options(request.volume_capability.mount.mount_flags)
    mount_options.check_path(attributes.path)
    options = mount_options.words
    options += ("ro",) if mode in READ_ONLY_MODES else ()
    path = {"claim": attributes.path, "class": attributes.directory, "volume": ""}[sharing]
    handle = request.volume_id if sharing == "claim" else ""
    pod_settings = {name: value for name, value in settings.items() if not name.startswith("warmup")}
    key = digest(handle, attributes.volume, path, pod_settings, options, dict(request.secrets), *attributes.attached)
    owner = digest(handle) if handle else key
    record = NodeMountRecord(
        key=key,
        owner=owner,
        volume=attributes.volume,
        path=path,
        handle=handle,
        settings=pod_settings,
        options=[*options],
        attached=attributes.attached,
    )
    subpath = attributes.path.removeprefix(path).lstrip("/")
    return record, StagedVolume(staging_path=require_path(request.staging_target_path), mode=mode, path=subpath)
