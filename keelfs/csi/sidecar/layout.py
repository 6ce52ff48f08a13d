"""The names and paths in a pod with sidecars. `volume` is always the name of a claim in the pod's `spec.volumes`."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.csi.names import PREFIX

if TYPE_CHECKING:
    from keelfs.csi.api import Json

SIDECAR_LABEL: Final = f"{PREFIX}sidecar"  # a label of namespaces and pods: "true" or "false"
INJECTED: Final = f"{PREFIX}injected"  # a label of the pods that have sidecars

OWN: Final = "keelfs-"  # the names of the containers and volumes that the webhook adds begin with this
PREPARE: Final = "keelfs-prepare"
MOUNTER: Final = "keelfs-mounter"
#: The names of our containers begin with these.
CONTAINERS: Final = (PREPARE, MOUNTER, "keelfs-fs-")

SECRET_TYPE: Final = f"{PREFIX}token"
#: The keys of a sidecar's Secret. `arguments` holds the arguments of `keelfs mount`, separated by spaces, and `options` holds
#: the mountOptions, separated by commas.
ARGUMENTS, OPTIONS, CA, TOKEN, READ_ONLY_TOKEN = "arguments", "options", "ca.crt", "token", "read-only-token"

USER: Final = 65532  # the UID and GID of the unprivileged containers
TOP: Final = Path("/keelfs")  # in our containers
KEY_DIR: Final = TOP / "key"  # in a claim's own container: holds the key of an encrypted volume
READY: Final = "ready"  # a file that is created in TOP once all claims are mounted
MOUNTPOINT: Final = "mnt"  # in `ClaimPaths.data`
READ_ONLY: Final = ":ro"  # follows a volume in the mounter's arguments


class ClaimPaths(NamedTuple):
    """The directories of one claim in our containers. Each is a volume of the pod."""

    data: Path  # holds the mountpoint
    state: Path
    secret: Path

    @classmethod
    def of(cls, volume: str = "", top: Path = TOP) -> ClaimPaths:
        """The paths for one volume; without `volume`, those in the claim's own container."""
        return cls(*(top / part / volume for part in cls._fields))


def own_name(part: str, volume: str) -> str:
    """The name of a claim's container ("fs"), or of one of its volumes ("cache", "key", or a field of ClaimPaths)."""
    return shortened(f"{OWN}{part}-{volume}", 63)


def secret_name(claim: str) -> str:
    return shortened(f"keelfs-token-{claim}", 253)


def shortened(name: str, max_length: int) -> str:
    """Shorten a name to `max_length` characters with a hash, so that different names stay different."""
    if len(name) <= max_length:
        return name
    return f"{name[: max_length - 13].rstrip('.-')}-{hashlib.sha256(name.encode()).hexdigest()[:12]}"


def claims_of(pod: Json) -> dict[str, str]:
    """Map each claim-backed volume of a pod to its claim's name. An ephemeral claim's name is "" until the pod has a name."""
    name, claims = pod["metadata"].get("name"), {}
    for volume in pod["spec"].get("volumes") or ():
        if source := volume.get("persistentVolumeClaim"):
            claims[volume["name"]] = source["claimName"]
        elif volume.get("ephemeral"):
            claims[volume["name"]] = f"{name}-{volume['name']}" if name else ""
    return claims
