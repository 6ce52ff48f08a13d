"""The names and paths in a pod with sidecars. `volume` is always the name of a claim in the pod's `spec.volumes`."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.csi.names import PREFIX

if TYPE_CHECKING:
    from keelfs.csi.api import Json

WANTED: Final = f"{PREFIX}sidecar"  # a label of namespaces and pods: "true" or "false"
INJECTED: Final = f"{PREFIX}injected"  # a label of the pods that have sidecars

PREPARE: Final = "keelfs-prepare"
MOUNTER: Final = "keelfs-mounter"
#: The names of our containers begin with these.
CONTAINERS: Final = (PREPARE, MOUNTER, "keelfs-fs-")

SECRET_TYPE: Final = f"{PREFIX}token"
#: The keys of such a Secret. `arguments`: of `keelfs mount`, separated by blanks. `options`: mountOptions, by commas.
ARGUMENTS, OPTIONS, CA, TOKEN, READ_ONLY_TOKEN = "arguments", "options", "ca.crt", "token", "read-only-token"

USER: Final = 65532  # and group, of the unprivileged containers
TOP: Final = Path("/keelfs")  # in our containers
KEY_DIR: Final = TOP / "key"  # in a claim's own container: holds the key of an encrypted volume
READY: Final = "ready"  # a file in TOP: all claims are mounted
MOUNTPOINT: Final = "mnt"  # in `Places.data`
READ_ONLY: Final = ":ro"  # follows a volume in the mounter's arguments


class Places(NamedTuple):
    """The directories of one claim in our containers. Each is a volume of the pod."""

    data: Path  # holds the mountpoint
    state: Path
    secret: Path

    @classmethod
    def of(cls, volume: str = "", top: Path = TOP) -> Places:
        """The paths for one volume; without `volume`, those in the claim's own container."""
        return cls(*(top / part / volume for part in cls._fields))


def own_name(part: str, volume: str) -> str:
    """The name of a claim's container ("fs"), or of one of its volumes ("cache", "key", or a field of Places)."""
    return shortened(f"keelfs-{part}-{volume}", 63)


def secret_name(claim: str) -> str:
    return shortened(f"keelfs-token-{claim}", 253)


def shortened(name: str, most: int) -> str:
    """Shorten a name to `most` characters with a hash, so that different names stay different."""
    if len(name) <= most:
        return name
    return f"{name[: most - 13].rstrip('.-')}-{hashlib.sha256(name.encode()).hexdigest()[:12]}"


def claims_of(pod: Json) -> dict[str, str]:
    """The name of the claim for each such volume. That of an ephemeral one is empty while the pod has no name."""
    name, found = pod["metadata"].get("name"), {}
    for volume in pod["spec"].get("volumes") or ():
        if source := volume.get("persistentVolumeClaim"):
            found[volume["name"]] = source["claimName"]
        elif volume.get("ephemeral"):
            found[volume["name"]] = f"{name}-{volume['name']}" if name else ""
    return found
