"""The Helm chart's additions to the pods and containers that KeelFS creates. The lists hold Kubernetes objects."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel, ConfigDict
from pydantic.alias_generators import to_camel

_Objects = tuple[dict[str, Any], ...]


class ContainerOptions(BaseModel):
    """Additions to a container that runs `keelfs mount`."""

    model_config = ConfigDict(alias_generator=to_camel, extra="forbid", frozen=True)

    env: _Objects = ()
    volumes: _Objects = ()
    volume_mounts: _Objects = ()

    def added_to(self, container: dict[str, Any]) -> dict[str, Any]:
        """Return the container with these variables and mounts appended. They override earlier variables of the same name."""
        return container | {
            "env": [*container["env"], *self.env],
            "volumeMounts": [*container["volumeMounts"], *self.volume_mounts],
        }


class PodOptions(ContainerOptions):
    """Additions to a mount pod."""

    pod_labels: dict[str, str] = {}
    pod_annotations: dict[str, str] = {}
    host_network: bool = False
    metrics_port: int = 0  # 0 = none
