"""Builds the manifest of a mount pod, and interprets its status.

The chart's admission policy for the CSI node plugin allows only pods of this form.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from keelfs.csi.mount_options import CsiMountOptions
from keelfs.csi.names import MOUNT_HANDLE, MOUNT_LABEL, MOUNT_PATH, MOUNT_SHARING, MOUNT_VOLUME
from keelfs.csi.node.record import digest
from keelfs.csi.node.state_dir import CA, LEAVING, SHARED_MEMORY, STORE_KEYS, TOKEN
from keelfs.csi.parameters import quantity
from keelfs.csi.secret import VOLUME_KEY
from keelfs.fuseclient.takeover.holder import NAME_VARIABLE
from keelfs.objects.object_store import KEYS_VARIABLE

if TYPE_CHECKING:
    from pathlib import Path

    from keelfs.csi.api import Json
    from keelfs.csi.node.host import Host
    from keelfs.csi.node.record import NodeMountRecord
    from keelfs.csi.parameters import MountSettings
    from keelfs.csi.pod_options import PodOptions
    from keelfs.csi.secret import Secret

ACCOUNT: Final = "keelfs-mount"
_STATE: Final = "/state"
_CACHE: Final = "/cache"
_KEY: Final = "/key"
_CACHE_GROUP: Final = 65532
#: A pod that is being deleted asks for a successor, and keeps serving for up to this long while it waits.
_LEAVING_S: Final = 120
_STORING_S: Final = 60
_LEAVE: Final = f"echo ${NAME_VARIABLE} >>{_STATE}/{LEAVING}; sleep {_LEAVING_S}"
_OWN_NAME: Final = {"name": NAME_VARIABLE, "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}


class Cause(enum.Enum):
    NO_CAPACITY = enum.auto()  # the scheduler or the kubelet has refused the pod for lack of resources, perhaps temporarily
    OUT_OF_MEMORY = enum.auto()
    OTHER = enum.auto()


@dataclass(frozen=True, slots=True)
class PodFailure:
    """The reason why a mount pod is not running or has restarted. `message` explains it to the user, with advice."""

    cause: Cause
    message: str


OUT_OF_MEMORY: Final = PodFailure(
    Cause.OUT_OF_MEMORY, "the mount pod has run out of memory (OOMKilled); raise mountMemoryLimit, or lower buffer_size"
)
_CONTAINER: Final = "mount"
_PULL_ADVICE: Final = "check mountImage and the chart's imagePullSecrets"
_NODE_FULL_ADVICE: Final = "delete a pod on this node, lower the mount's requests, or let claims share mounts with mountSharing"
_REMEDIES: Final = {
    **dict.fromkeys(("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"), _PULL_ADVICE),
    "StartError": "check that mountImage is an image of KeelFS",
    **dict.fromkeys(("OutOfcpu", "OutOfmemory", "OutOfpods"), _NODE_FULL_ADVICE),
    "Evicted": "the node lacks memory or disk space; set mountMemoryRequest, or lower cacheSize",
}


def build(host: Host, mount_id: str, record: NodeMountRecord, secret: Secret, state: Path, settings: MountSettings) -> Json:
    """Return the manifest of a mount pod, without a name. `state` is the state directory on the node. Raises ClientError."""
    volumes, volume_mounts = _volumes(settings, record, state, host.volume_key_dir(mount_id) if secret.volume_keys else None)
    annotations = {MOUNT_VOLUME: record.volume, MOUNT_PATH: record.path, MOUNT_HANDLE: record.handle}
    annotations[MOUNT_SHARING] = record.settings.get("mountSharing", "claim")
    # Do not let a mount pod keep the autoscaler from removing an idle node.
    annotations["cluster-autoscaler.kubernetes.io/daemonset-pod"] = "true"
    container = {
        "name": _CONTAINER,
        "image": settings.mount_image,
        "imagePullPolicy": "IfNotPresent",  # a successor must start while the registry is down
        "command": ["keelfs"],
        "args": [word.replace("$", "$$") for word in _arguments(record, secret, settings)],
        "env": [_OWN_NAME, *({"name": name, "value": value} for name, value in _variables(secret).items())],
        "resources": _resources(settings),
        "lifecycle": {"preStop": {"exec": {"command": ["sh", "-c", _LEAVE]}}},
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
        "volumeMounts": volume_mounts,
    }
    this_node = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [host.name]}]}
    user = {"runAsNonRoot": True, "runAsUser": record.user, "runAsGroup": record.user}
    group = {"fsGroup": _CACHE_GROUP, "fsGroupChangePolicy": "OnRootMismatch"} if settings.cache.startswith("pvc:") else {}
    pod = {
        "metadata": {
            "namespace": host.cluster.namespace,
            "labels": {MOUNT_LABEL: mount_id},
            "annotations": {key: value for key, value in annotations.items() if value or key == MOUNT_PATH},
        },
        "spec": {
            # Use affinity, so that on a full node the scheduler gives the pod the next free slot. With nodeName, the kubelet
            # would reject the pod.
            "affinity": {
                "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [this_node]}}
            },
            # The mount needs /proc to identify the users of commands, and to unblock callers that are being killed.
            "hostPID": True,
            "restartPolicy": "OnFailure",  # so that the kubelet restarts the mount even if the driver is down
            "priorityClassName": host.settings.priority_class_name,
            "tolerations": [{"operator": "Exists"}],
            "terminationGracePeriodSeconds": _LEAVING_S + _STORING_S,
            "serviceAccountName": ACCOUNT,
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "imagePullSecrets": [{"name": name} for name in host.settings.image_pull_secrets],
            "securityContext": {**user, **group, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [container],
            "volumes": volumes,
        },
    }
    _add_options(pod, host.settings.pod_options)
    return pod


def _add_options(pod: Json, options: PodOptions) -> None:
    metadata, spec = pod["metadata"], pod["spec"]
    metadata["labels"] = options.pod_labels | metadata["labels"]
    metadata["annotations"] = options.pod_annotations | metadata["annotations"]
    container = options.added_to(spec["containers"][0])
    spec |= {"containers": [container], "volumes": [*spec["volumes"], *options.volumes]}
    if options.host_network:
        spec |= {"hostNetwork": True, "dnsPolicy": "ClusterFirstWithHostNet"}
    if options.metrics_port:
        container["args"].append(f"--metrics=0.0.0.0:{options.metrics_port}")
        container["ports"] = [{"name": "metrics", "containerPort": options.metrics_port}]


def digest_of(pod: Json, secret: Secret) -> str:
    """Return a digest that changes when the pod's manifest or the bucket's keys change."""
    return digest(pod["spec"], pod["metadata"]["labels"], pod["metadata"]["annotations"], secret.store_variables)


def _arguments(record: NodeMountRecord, secret: Secret, settings: MountSettings) -> list[str]:
    access = ["--insecure"] if secret.insecure else [f"--token-file={_STATE}/{TOKEN}", f"--tls-ca={_STATE}/{CA}"]
    access += [f"--key-file={_KEY}/{VOLUME_KEY}"] if secret.volume_keys else []
    size = "0" if settings.cache == "none" else settings.cache_size
    cache = [f"--cache-dir={_CACHE}", *([f"--cache-size={quantity(size)}"] if size else [])]
    command = ["mount", str(secret.url(record.volume, record.path)), "/mnt", f"--state-dir={_STATE}", "--attach"]
    # Allow passthrough only with a hostPath cache. The next pod must find the backing files that programs have open, and no
    # other kind of cache is both persistent and local.
    options = [word for word in record.options if settings.cache.startswith("hostPath:") or not word.startswith("passthrough=")]
    return [*command, *access, *cache, *CsiMountOptions.parse(options).arguments()]


def _variables(secret: Secret) -> dict[str, str]:
    region = {name: value for name, value in secret.store_variables if name == "AWS_DEFAULT_REGION"}
    file = f"{_STATE}/{STORE_KEYS}"
    non_aws_keys = {} if all(name.startswith("AWS_") for name, _ in secret.store_variables) else {KEYS_VARIABLE: file}
    return {"HOME": "/tmp", "AWS_SHARED_CREDENTIALS_FILE": file, **non_aws_keys, **region}


def _resources(settings: MountSettings) -> Json:
    """The pod's resources. A request defaults to 0: otherwise it would equal the limit, and not fit on a full node."""
    limits = {"cpu": settings.mount_cpu_limit, "memory": settings.mount_memory_limit}
    return {
        "requests": {"cpu": settings.mount_cpu_request or "0", "memory": settings.mount_memory_request or "0"},
        "limits": {name: value for name, value in limits.items() if value},
    }


def _volumes(
    settings: MountSettings, record: NodeMountRecord, state: Path, key_dir: Path | None
) -> tuple[list[Json], list[Json]]:
    """The pod's volumes, and their mounts in the container."""
    cache, cache_mount = _cache(settings, record.cache_name)
    volumes: list[Json] = [
        {"name": "state", "hostPath": {"path": str(state), "type": "Directory"}},
        {"name": "tmp", "emptyDir": {}},
        {"name": "cache", **cache},
    ]
    mounts = [{"name": "state", "mountPath": _STATE}, {"name": "tmp", "mountPath": "/tmp"}, cache_mount]
    if key_dir is not None:
        volumes.append({"name": "key", "hostPath": {"path": str(key_dir), "type": "Directory"}})
        mounts.append({"name": "key", "mountPath": _KEY, "readOnly": True})
        # The request that a pod is handling must reach its successor, but not the disk (takeover/request_buffer.py).
        volumes.append({"name": "shm", "hostPath": {"path": str(key_dir / SHARED_MEMORY), "type": "Directory"}})
        mounts.append({"name": "shm", "mountPath": "/dev/shm"})
    return volumes, mounts


def _cache(settings: MountSettings, name: str) -> tuple[Json, Json]:
    """Return the cache's volume source and its volume mount."""
    kind, _, location = settings.cache.partition(":")
    mounted = {"name": "cache", "mountPath": _CACHE}
    if kind == "hostPath":
        return {"hostPath": {"path": f"{location}/{name}", "type": "Directory"}}, mounted
    if kind == "pvc":
        return {"persistentVolumeClaim": {"claimName": location}}, {**mounted, "subPath": name}
    return {"emptyDir": {}}, mounted


def needs_replacement(pod: Json) -> bool:
    """Whether the pod has stopped serving for good, or at least until the kubelet's restart back-off has passed."""
    state = _container(pod).get("state", {})
    return (
        "deletionTimestamp" in pod["metadata"]
        or pod.get("status", {}).get("phase") in ("Succeeded", "Failed")
        or state.get("waiting", {}).get("reason") == "CrashLoopBackOff"
        or "terminated" in state
    )


def unschedulable(pod: Json) -> str:
    """Return why the scheduler cannot place the pod on its node, or "" if scheduling has not failed."""
    conditions = pod.get("status", {}).get("conditions", ())
    return next(
        (condition.get("message", "no reason given") for condition in conditions if condition.get("reason") == "Unschedulable"),
        "",
    )


def failure(pod: Json) -> PodFailure | None:
    """The failure that the pod's status shows, if any."""
    if scheduler_message := unschedulable(pod):
        summary = scheduler_message.partition(". ")[0][:300]
        return PodFailure(Cause.NO_CAPACITY, f"the mount pod does not fit on its node ({summary}); {_NODE_FULL_ADVICE}")
    container, pod_reference = _container(pod), f"{pod['metadata']['name']} -n {pod['metadata']['namespace']}"
    state = container.get("state", {})
    if "running" in state or state.get("waiting", {}).get("reason") == "CrashLoopBackOff":
        state = container.get("lastState", {})
    details = state.get("waiting") or state.get("terminated") or {}
    details = pod["status"] if pod.get("status", {}).get("reason") else details
    reason = details.get("reason", "")
    if reason in ("", "ContainerCreating", "PodInitializing", "Completed"):
        return None
    if reason == "OOMKilled":
        return OUT_OF_MEMORY
    last_line = details.get("message", "").strip().rpartition("\n")[2][:300]
    remedy = _REMEDIES.get(reason, f"see kubectl describe pod {pod_reference}")
    cause = Cause.NO_CAPACITY if reason.startswith(("Evicted", "OutOf")) else Cause.OTHER
    return PodFailure(cause, f"the mount pod fails with {reason}{f' ({last_line})' if last_line else ''}; {remedy}")


def _container(pod: Json) -> Json:
    """The status of the mount's own container. A webhook may have added others."""
    return next((status for status in pod.get("status", {}).get("containerStatuses", ()) if status["name"] == _CONTAINER), {})
