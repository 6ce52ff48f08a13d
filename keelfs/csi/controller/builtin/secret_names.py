"""Finds the Secrets that classes name, by the standard parameters `csi.storage.k8s.io/USE-secret-name` and `-namespace`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from keelfs.base.errors import ClientError
from keelfs.csi import secret
from keelfs.csi.api import SECRET, Api, Json
from keelfs.csi.controller.builtin.objects import annotation
from keelfs.csi.names import CSI_PREFIX
from keelfs.csi.parameters import PLACEHOLDER

#: Prefixes of the annotations that keep the Secret's name for the deletion, because the class may be gone by then.
OF_VOLUME: Final = "volume.kubernetes.io/provisioner-deletion-secret-"
OF_SNAPSHOT: Final = "snapshot.storage.kubernetes.io/deletion-secret-"

_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?")


class SecretName(NamedTuple):
    name: str
    namespace: str

    def annotations(self, prefix: str) -> dict[str, str]:
        return {prefix + key: value for key, value in self._asdict().items()}

    async def read(self, api: Api) -> dict[str, str]:
        """Its data. Raises ClientError."""
        found = await api.get(SECRET, self.name, self.namespace)
        if found is None:
            raise ClientError(f"the Secret {self.name!r} does not exist in namespace {self.namespace!r}; create it")
        return secret.values(found)


def from_annotations(one: Json, prefix: str) -> SecretName:
    return SecretName(annotation(one, f"{prefix}name"), annotation(one, f"{prefix}namespace"))


def named(parameters: Mapping[str, str], use: str, fixed: Mapping[str, str], asking: Json) -> SecretName | None:
    """The Secret for one use, or else the class's default. `asking`: a claim or a VolumeSnapshot. `fixed`: further values for
    templates. Raises ClientError."""
    prefix = next((key for key in (f"{CSI_PREFIX}{use}-secret-", f"{CSI_PREFIX}secret-") if f"{key}name" in parameters), "")
    if not prefix:
        return None
    metadata, word = asking["metadata"], "volumesnapshot" if asking["kind"] == "VolumeSnapshot" else "pvc"
    known = {**fixed, f"{word}.namespace": metadata["namespace"]}
    namespace = _filled(parameters, f"{prefix}namespace", known)
    if namespace == metadata["namespace"]:  # elsewhere, a user could choose the Secret of another tenant
        known[f"{word}.name"] = metadata["name"]
        known |= {f"{word}.annotations['{key}']": value for key, value in metadata.get("annotations", {}).items()}
    return SecretName(_filled(parameters, f"{prefix}name", known), namespace)


def _filled(parameters: Mapping[str, str], key: str, known: Mapping[str, str]) -> str:
    text = PLACEHOLDER.sub(lambda found: known.get(found[1], found[0]), parameters.get(key, ""))
    if not _NAME.fullmatch(text):
        raise ClientError(
            f"the class's {key} gives {text[:80]!r}, which is not a name; correct it. A template may use a name or an "
            "annotation that the user chooses only for a Secret in the user's namespace"
        )
    return text
