"""Compact records of Kubernetes objects, for the dashboard's Kubernetes page.

A record keeps only the fields that the page needs, so that thousands of records take little memory. Each `of` method takes an
object's JSON, and returns None if the object cannot concern KeelFS. Times are seconds since the epoch.
"""

from __future__ import annotations

import datetime
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.base.errors import abridged
from keelfs.csi.names import DRIVER, MOUNT_HANDLE, MOUNT_LABEL, MOUNT_PATH, MOUNT_SHARING, MOUNT_VOLUME, PROBLEM
from keelfs.csi.parameters import in_snapshot
from keelfs.csi.sidecar import layout

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from keelfs.csi.api import Json

_TEXT_MAX: Final = 600
#: Why a container waits, or has ended, if the kubelet or the runtime could not start it. The program wrote no such message.
NOT_STARTED: Final = ("CreateContainerConfigError", "CreateContainerError", "RunContainerError", "StartError")
#: How those messages name a volume: by its name in the pod, or by its directory on the node.
_BY_NAME: Final = re.compile(r'(?:for volumeMount|cannot find volume) "([^"]+)"')
_BY_PATH: Final = re.compile(r"/pods/[^/]+/(?:volumes/kubernetes\.io~[\w-]+|volume-subpaths)/([\w.-]+)")


def _time_s(text: str | None) -> float:
    return datetime.datetime.fromisoformat(text).timestamp() if text else 0.0


def _condition(resource: Json, kind: str) -> Json:
    return next(
        (condition for condition in resource.get("status", {}).get("conditions") or () if condition["type"] == kind), {}
    )


def _pinned_to(spec: Json) -> str:
    """The only node that a pod's affinity allows, or ""."""
    required = spec.get("affinity", {}).get("nodeAffinity", {}).get("requiredDuringSchedulingIgnoredDuringExecution", {})
    names = [
        name
        for term in required.get("nodeSelectorTerms", ())
        for requirement in term.get("matchFields", ())
        for name in requirement["values"]
    ]
    return names[0] if len(names) == 1 else ""


class PodContainer(NamedTuple):
    name: str
    waiting: str  # the reason, such as CrashLoopBackOff
    exit_reason: str  # the reason for its last failed exit, such as OOMKilled
    exited_s: float
    detail: str  # its last line of output, or why it is waiting
    restarts: int
    probed_s: float  # since when it has been running without passing its startup probe; otherwise 0

    @classmethod
    def of(cls, status: Json) -> PodContainer:
        state = status.get("state", {})
        waiting, termination = (
            state.get("waiting", {}),
            state.get("terminated") or status.get("lastState", {}).get("terminated", {}),
        )
        last_line = termination.get("message", "").strip().rpartition("\n")[2] if termination.get("exitCode") else ""
        detail = abridged(last_line or waiting.get("message", ""), _TEXT_MAX) if "running" not in state else ""
        exit_reason = termination.get("reason", "") if termination.get("exitCode") else ""
        return cls(
            status["name"],
            waiting.get("reason", ""),
            exit_reason,
            _time_s(termination.get("finishedAt")),
            detail,
            status["restartCount"],
            _time_s(state.get("running", {}).get("startedAt")) if status.get("started") is False else 0.0,
        )


class MountFailure(NamedTuple):
    """The error of a container that cannot start because of a volume, which may belong to any driver."""

    claim: str  # the volume's claim, if the message tells it
    volume: str  # its name in the pod, or that of its PersistentVolume
    message: str

    @classmethod
    def of(cls, status: Json, claims: Mapping[str, str]) -> MountFailure | None:
        """Return the failure in a container's status, or None. `claims` maps the names of the pod's volumes to their claims."""
        state = status.get("state", {})
        cause = state.get("waiting") or state.get("terminated") or {}
        if cause.get("reason") == "CrashLoopBackOff":
            cause = status.get("lastState", {}).get("terminated", {})
        message = cause.get("message", "") if cause.get("reason") in NOT_STARTED else ""
        if match := _BY_NAME.search(message):
            return cls(claims.get(match[1], ""), match[1], abridged(message, _TEXT_MAX))
        return cls("", match[1], abridged(message, _TEXT_MAX)) if (match := _BY_PATH.search(message)) else None


def _awaits_restart(status: Json, policy: str) -> bool:
    """Whether a container has ended, and the kubelet has not yet tried to start it again."""
    state = status.get("state", {})
    if ended := state.get("terminated"):
        return policy == "Always" or (policy == "OnFailure" and bool(ended.get("exitCode")))
    return bool(status.get("lastState")) and state.get("waiting", {}).get("reason") in ("ContainerCreating", "PodInitializing")


def _last_start_s(statuses: Iterable[Json]) -> float:
    states = (state for status in statuses for key in ("state", "lastState") for state in status.get(key, {}).values())
    return max((_time_s(state.get("startedAt")) for state in states), default=0.0)


class Mounted(NamedTuple):
    """What a mount pod serves."""

    mount: str  # the mount's ID, which successor pods share
    volume: str
    path: str
    sharing: str
    handle: str  # the handle of its only PersistentVolume; empty if the mount is shared


class Pod(NamedTuple):
    uid: str
    namespace: str
    name: str
    node: str  # for a mount pod that is not scheduled yet, the node that it is pinned to
    phase: str
    ready: bool
    started: bool  # an application container, or an init container that is not ours, has run
    has_volumes: bool  # the kubelet has mounted all of the pod's volumes
    created_s: float
    deadline_s: float  # the end of its grace period, if it is being deleted
    reason: str  # such as Evicted or Unschedulable
    detail: str
    claims: tuple[str, ...]
    has_sidecars: bool
    mounted: Mounted | None  # set only for a mount pod
    containers: tuple[PodContainer, ...]  # only the containers that run KeelFS
    sidecar_volumes: tuple[str, ...]  # the volumes that the webhook has added
    mount_failures: tuple[MountFailure, ...]
    awaits_restart: bool  # a container has ended, and the kubelet has not yet tried to start it again
    last_start_s: float  # of any container

    @classmethod
    def of(cls, pod: Json) -> Pod | None:
        metadata, spec, status = pod["metadata"], pod["spec"], pod.get("status", {})
        labels, pod_annotations = metadata.get("labels") or {}, metadata.get("annotations") or {}
        claims = layout.claims_of(pod)
        mounted = None
        if MOUNT_LABEL in labels:
            volume, path, sharing, handle = (
                pod_annotations.get(key, "") for key in (MOUNT_VOLUME, MOUNT_PATH, MOUNT_SHARING, MOUNT_HANDLE)
            )
            mounted = Mounted(labels[MOUNT_LABEL], volume, path.strip("/"), sharing, handle)
        elif not claims:
            return None
        statuses = [*(status.get("initContainerStatuses") or ()), *(status.get("containerStatuses") or ())]
        keelfs_statuses = [
            container
            for container in statuses
            if mounted or (layout.INJECTED in labels and container["name"].startswith(layout.CONTAINERS))
        ]
        sidecars = [
            container
            for container in spec.get("initContainers") or ()
            if layout.INJECTED in labels and container["name"].startswith(layout.CONTAINERS)
        ]
        sidecar_volumes = {mount["name"] for container in sidecars for mount in container.get("volumeMounts") or ()}
        policy = spec.get("restartPolicy", "Always")
        scheduling = _condition(pod, "PodScheduled")
        cause = scheduling if scheduling.get("status") == "False" else status
        return cls(
            uid=metadata["uid"],
            namespace=metadata["namespace"],
            name=metadata["name"],
            node=spec.get("nodeName") or (_pinned_to(spec) if mounted else ""),
            phase=status.get("phase", "Pending"),
            ready=_condition(pod, "Ready").get("status") == "True",
            started=any(
                container not in keelfs_statuses and (container.get("containerID") or container["restartCount"])
                for container in statuses
            ),
            has_volumes=_condition(pod, "PodReadyToStartContainers").get("status") == "True",
            created_s=_time_s(metadata.get("creationTimestamp")),
            deadline_s=_time_s(metadata.get("deletionTimestamp")),
            reason=cause.get("reason", ""),
            detail=abridged(cause.get("message", ""), _TEXT_MAX),
            claims=tuple(claims.values()),
            has_sidecars=layout.INJECTED in labels,
            mounted=mounted,
            containers=tuple(map(PodContainer.of, keelfs_statuses)),
            # Other webhooks and Kubernetes itself add their volumes to all containers.
            sidecar_volumes=tuple(name for name in sidecar_volumes if name.startswith(layout.OWN)),
            mount_failures=tuple(filter(None, (MountFailure.of(container, claims) for container in statuses))),
            awaits_restart=any(_awaits_restart(container, policy) for container in status.get("containerStatuses") or ()),
            last_start_s=_last_start_s(statuses),
        )

    @property
    def state(self) -> str:
        if self.deadline_s:
            return "Terminating"
        return "Not ready" if self.phase == "Running" and not self.ready else self.phase


class Claim(NamedTuple):
    uid: str
    namespace: str
    name: str
    phase: str
    storage_class: str
    volume: str  # the name of its PersistentVolume
    requested: str
    capacity: str
    created_s: float
    deleted_s: float
    has_node: bool  # the scheduler has chosen a node for the claim's first pod
    is_resizing: bool
    is_missing: bool  # the controller's last check did not find its directory

    @classmethod
    def of(cls, claim: Json) -> Claim:
        metadata, spec, status = claim["metadata"], claim["spec"], claim.get("status", {})
        return cls(
            uid=metadata["uid"],
            namespace=metadata["namespace"],
            name=metadata["name"],
            phase=status.get("phase", "Pending"),
            storage_class=spec.get("storageClassName", ""),
            volume=spec.get("volumeName", ""),
            requested=spec.get("resources", {}).get("requests", {}).get("storage", ""),
            capacity=status.get("capacity", {}).get("storage", ""),
            created_s=_time_s(metadata.get("creationTimestamp")),
            deleted_s=_time_s(metadata.get("deletionTimestamp")),
            has_node="volume.kubernetes.io/selected-node" in (metadata.get("annotations") or {}),
            is_resizing=any(_condition(claim, kind).get("status") == "True" for kind in ("Resizing", "ControllerResizeError")),
            is_missing=_condition(claim, PROBLEM).get("reason") == "VolumeMissing",
        )

    @property
    def state(self) -> str:
        return "Terminating" if self.deleted_s else self.phase


class PersistentVolume(NamedTuple):
    """A PersistentVolume of KeelFS."""

    name: str
    handle: str
    volume: str
    path: str
    sharing: str

    @classmethod
    def of(cls, resource: Json) -> PersistentVolume | None:
        source = resource["spec"].get("csi", {})
        if source.get("driver") != DRIVER:
            return None
        attributes = source.get("volumeAttributes") or {}
        place = attributes.get("volume", ""), attributes.get("path", "").strip("/")
        sharing = "claim" if in_snapshot(place[1]) else attributes.get("mountSharing", "claim")
        return cls(resource["metadata"]["name"], source["volumeHandle"], *place, sharing)

    @property
    def mark(self) -> str:
        """The name under which the KeelFS servers know a provisioned PersistentVolume.

        This is the name that it had when it was provisioned, with which the controller has marked its directory.
        """
        return self.handle.rpartition(":")[2]

    def is_served_by(self, mounted: Mounted) -> bool:
        if mounted.handle:
            return mounted.handle == self.handle
        is_inside = not mounted.path or f"{self.path}/".startswith(f"{mounted.path}/")
        return is_inside and (mounted.volume, mounted.sharing) == (self.volume, self.sharing)


class Limit(NamedTuple):
    """A quota or the capacity of a KeelFS volume, of which at least 90% is used. The KeelFS servers report these."""

    volume: str
    path: str | None  # without a slash at either end; None if the visitor is not allowed to know it
    mark: str  # if this quota is the size of a PersistentVolume, that volume's `mark`; otherwise ""
    unit: str  # "bytes" or "inodes"
    is_reached: bool


class StorageClass(NamedTuple):
    name: str
    is_ours: bool
    waits_for_pod: bool

    @classmethod
    def of(cls, resource: Json) -> StorageClass:
        waits = resource.get("volumeBindingMode") == "WaitForFirstConsumer"
        return cls(resource["metadata"]["name"], resource["provisioner"] == DRIVER, waits)


class Node(NamedTuple):
    name: str
    ready: bool

    @classmethod
    def of(cls, node: Json) -> Node:
        return cls(node["metadata"]["name"], _condition(node, "Ready").get("status") == "True")


def node_with_driver(csi_node: Json) -> str | None:
    """The node's name, if KeelFS has registered with its kubelet."""
    has_driver = any(driver["name"] == DRIVER for driver in csi_node["spec"].get("drivers") or ())
    return str(csi_node["metadata"]["name"]) if has_driver else None


class WarningEvent(NamedTuple):
    """A warning about a pod, a claim, or a mount of a node."""

    about: str  # the UID of the pod or claim, or the name of the node
    kind: str
    namespace: str
    name: str
    reason: str
    message: str
    times: int
    last_s: float

    @classmethod
    def of(cls, event: Json) -> WarningEvent | None:
        about, series = event["involvedObject"], event.get("series") or {}
        if about.get("kind") == "Node" and event.get("reason") in ("MountWaiting", "MountAbandoned"):
            about = about | {"namespace": "default"}  # where the events of nodes are
        elif about.get("kind") not in ("Pod", "PersistentVolumeClaim"):
            return None
        if about.get("namespace") != event["metadata"]["namespace"]:
            return None
        last = series.get("lastObservedTime") or event.get("lastTimestamp") or event["metadata"]["creationTimestamp"]
        return cls(
            about=about.get("uid", ""),
            kind=about["kind"],
            namespace=about["namespace"],
            name=about.get("name", "")[:_TEXT_MAX],
            reason=event.get("reason", "")[:_TEXT_MAX],
            message=abridged(event.get("message", ""), _TEXT_MAX),
            times=series.get("count") or event.get("count") or 1,
            last_s=_time_s(last),
        )
