"""The CSI node plugin's access to Kubernetes. It reads pods from its own kubelet, and never watches anything."""

from __future__ import annotations

import asyncio
import time
from http import HTTPStatus
from pathlib import Path
from typing import Final

from keelfs.base.log import get_logger
from keelfs.csi import api, secret
from keelfs.csi.api import Api, ApiError, Json
from keelfs.csi.names import PLACEHOLDER

_TOKEN: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount/token")
_KUBELET_RETRY_S: Final = 60.0
_PODS_MAX_AGE_S: Final = 0.5

_log = get_logger(__name__)


class Cluster:
    """The Kubernetes client of one node. Methods raise ApiError.

    `kubelet` is the URL of the node's kubelet. If it is empty, pods are listed through the API server.
    """

    def __init__(self, client: Api, node_name: str, kubelet: str) -> None:
        self.namespace = client.namespace
        self._api = client
        self._node_name = node_name
        self._kubelet = kubelet
        self._kubelet_retry_at_s = 0.0
        self._pods: list[Json] = []
        self._read_s = float("-inf")
        self._reading = asyncio.Lock()

    async def node(self) -> Json:
        """The node's metadata."""
        node = await self._api.get(api.NODE, self._node_name)
        if node is None:
            raise ApiError(f"there is no node {self._node_name}; check --node", HTTPStatus.NOT_FOUND)
        return dict(node["metadata"])

    async def own_pods(self) -> list[Json]:
        """Return the node's pods in the driver's namespace. The list is cached for `_PODS_MAX_AGE_S`."""
        oldest_s = time.monotonic() - _PODS_MAX_AGE_S
        async with self._reading:
            if self._read_s < oldest_s:
                began_s = time.monotonic()
                pods = await self._from_kubelet()
                if pods is None:
                    pods = (await self._api.listing(api.POD, self.namespace, fields=f"spec.nodeName={self._node_name}")).items
                self._pods, self._read_s = pods, began_s
            return [pod for pod in self._pods if pod["metadata"]["namespace"] == self.namespace]

    async def pod(self, uid: str) -> Json | None:
        """Return the pod with this UID, in any namespace, without querying the API server.

        Returns None if the kubelet does not know the pod or is unreachable.
        """

        def cached_pod() -> Json | None:
            return next((pod for pod in self._pods if pod["metadata"]["uid"] == uid), None)

        if cached_pod() is None and self._has_kubelet:
            async with self._reading:
                began_s = time.monotonic()
                if cached_pod() is None and (pods := await self._from_kubelet()) is not None:
                    self._pods, self._read_s = pods, began_s
        return cached_pod()

    async def mount_pod(self, name: str) -> Json | None:
        """The mount pod with this name, or None. Only the API server knows a pod that is not scheduled yet."""
        local_pod = next((pod for pod in await self.own_pods() if pod["metadata"]["name"] == name), None)
        return local_pod or await self._api.get(api.POD, name, self.namespace)

    async def create_pod(self, pod: Json) -> str:
        """Create a pod unless it exists, and return its UID."""
        # Make the Node the pod's controller, because `kubectl drain` refuses pods without one. Fetch the Node's UID each time:
        # a Node that registers again gets a new UID, and Kubernetes deletes the pods that name the old UID.
        owner = {"apiVersion": "v1", "kind": "Node", "name": self._node_name, "uid": (await self.node())["uid"]}
        metadata = pod["metadata"] | {"ownerReferences": [owner | {"controller": True}]}
        try:
            created = await self._api.create(api.POD, pod | {"metadata": metadata})
        except ApiError as error:
            existing = (
                await self._api.get(api.POD, metadata["name"], self.namespace) if error.status == HTTPStatus.CONFLICT else None
            )
            if existing is None:
                raise
            created = existing
        return str(created["metadata"]["uid"])

    async def delete_placeholder(self) -> bool:
        """Delete the node's placeholder pod, to free its slot and resources. Returns whether there was one."""
        names = [name for pod in await self.own_pods() if (name := pod["metadata"]["name"]).startswith(f"{PLACEHOLDER}-")]
        for name in names:
            await self._api.delete(api.POD, name, self.namespace, grace_s=0)
            _log.info("deleted the placeholder pod, because the node is full", pod=name)
        return bool(names)

    async def delete_pod(self, name: str) -> None:
        """Delete a mount pod that holds no data, and so needs no time to shut down."""
        await self._api.delete(api.POD, name, self.namespace, grace_s=1)

    async def warn(self, pod: dict[str, str], reason: str, message: str) -> None:
        """Post a warning event about a pod. Never raises."""
        await self._api.event({"apiVersion": "v1", "kind": "Pod", "metadata": pod}, reason, message, warning=True)

    async def warn_node(self, reason: str, message: str) -> None:
        """Post a warning event about this node. Never raises."""
        node = {"name": self._node_name, "uid": self._node_name}  # as in the kubelet's events, which `kubectl describe` shows
        await self._api.event({"apiVersion": "v1", "kind": "Node", "metadata": node}, reason, message, warning=True)

    async def secret_of(self, volume: str) -> tuple[str, str] | None:
        """The name and namespace of a PersistentVolume's node-stage Secret."""
        manifest = await self._api.get(api.PERSISTENT_VOLUME, volume) or {}
        reference = manifest.get("spec", {}).get("csi", {}).get("nodeStageSecretRef")
        return (reference["name"], reference["namespace"]) if reference else None

    async def secret(self, name: str, namespace: str) -> dict[str, str] | None:
        manifest = await self._api.get(api.SECRET, name, namespace)
        return None if manifest is None else secret.values(manifest)

    @property
    def _has_kubelet(self) -> bool:
        return bool(self._kubelet) and time.monotonic() >= self._kubelet_retry_at_s

    async def _from_kubelet(self) -> list[Json] | None:
        if not self._has_kubelet:
            return None
        try:
            return await api.kubelet_pods(self._kubelet, await asyncio.to_thread(_TOKEN.read_text))
        except (ApiError, OSError) as error:
            _log.warning("cannot read the kubelet's pods; asking the API server for a while", why=str(error))
            self._kubelet_retry_at_s = time.monotonic() + _KUBELET_RETRY_S
            return None
