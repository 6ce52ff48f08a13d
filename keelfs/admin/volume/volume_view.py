"""What `keelfs volume` and the dashboard say about a volume."""

from __future__ import annotations

import json

from keelfs.core.model import Limits, Usage
from keelfs.core.space.fullness import Fullness
from keelfs.protos import admin_pb2


def capacity(volume: admin_pb2.Volume) -> Fullness:
    settings = json.loads(volume.settings_json or "{}")
    limits = Limits(settings.get("capacity_bytes", 0), settings.get("capacity_inodes", 0))
    return Fullness.of(Usage(volume.bytes_used, volume.inodes_used), limits)


def why_read_only(volume: admin_pb2.Volume) -> str:
    """Return the state of a volume that accepts no changes, with the command that helps, or ""."""
    if owner := json.loads(volume.settings_json or "{}").get("store_lost"):
        return f"read-only, because its store belongs to {owner}; see: keelfs volume claim"
    if volume.HasField("quarantine"):
        return f"damaged and read-only ({volume.quarantine.reason} failed); see: keelfs fsck --repair"
    return ""


def brief_state(volume: admin_pb2.Volume) -> str:
    """Return the state for a list of volumes, or "" if the volume is in service."""
    if why_read_only(volume):
        return "damaged, read-only" if volume.HasField("quarantine") else "store lost, read-only"
    return "being destroyed" if volume.destroyed else "being loaded" if volume.loading else ""
