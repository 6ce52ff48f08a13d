"""The names under which KeelFS appears in Kubernetes, and the standard ones that it reads."""

from __future__ import annotations

from typing import Final

DRIVER: Final = "csi.keelfs.io"
NAMESPACE: Final = "keelfs"  # of the driver and its mount pods, by default
PREFIX: Final = "keelfs.io/"  # of our labels, annotations and finalizers
PROBLEM: Final = f"{PREFIX}Problem"  # the type of a claim's condition; its message says what to do
ABANDON: Final = f"{PREFIX}abandon"  # a node's annotation: the IDs of the mounts whose unsynced changes may be discarded

#: Kubernetes reserves the parameters and volume attributes that begin with these.
CSI_PREFIX: Final = "csi.storage.k8s.io/"
RESERVED_PREFIXES: Final = (CSI_PREFIX, "storage.kubernetes.io/")

#: Parameters that a provisioner adds to those of the class. CreateVolume copies the first two into the volume attributes.
CLAIM_NAME: Final = f"{CSI_PREFIX}pvc/name"
CLAIM_NAMESPACE: Final = f"{CSI_PREFIX}pvc/namespace"
PV_NAME: Final = f"{CSI_PREFIX}pv/name"
SNAPSHOT_NAMESPACE: Final = f"{CSI_PREFIX}volumesnapshot/namespace"  # the snapshotter adds it to the class's parameters

#: Volume attributes that the kubelet adds for NodePublishVolume.
POD_NAME: Final = f"{CSI_PREFIX}pod.name"
POD_NAMESPACE: Final = f"{CSI_PREFIX}pod.namespace"
POD_UID: Final = f"{CSI_PREFIX}pod.uid"

#: The DaemonSet whose pods reserve a slot for a mount pod on each node.
PLACEHOLDER: Final = "keelfs-placeholder"

#: The label and the annotations of a mount pod. A pod that replaces a mount pod gets the same MOUNT_LABEL value. MOUNT_HANDLE
#: is set only if the mount serves a single claim.
MOUNT_LABEL: Final = f"{PREFIX}mount"
MOUNT_VOLUME: Final = f"{PREFIX}volume"
MOUNT_PATH: Final = f"{PREFIX}path"
MOUNT_SHARING: Final = f"{PREFIX}sharing"
MOUNT_HANDLE: Final = f"{PREFIX}volume-handle"
