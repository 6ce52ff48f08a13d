"""The names that packaging/helm/keelfs/templates/meta.yaml gives to the metadata pods and their Services."""

from __future__ import annotations

from typing import Final

# The name of the StatefulSet, of its Secret, and of the Service that routes to any ready pod.
NAME: Final = "keelfs-meta"
CLIENT_PORT, ADMIN_PORT, PEER_PORT = 7420, 7421, 7422


def pod(number: int) -> str:
    """Return the name of a metadata pod. The pod's KeelFS node and the pod's own Service have the same name."""
    return f"{NAME}-{number}"


def host(service: str, namespace: str) -> str:
    return f"{service}.{namespace}.svc"


def any_admin(namespace: str) -> str:
    """The administration address of any pod that is ready."""
    return f"{host(NAME, namespace)}:{ADMIN_PORT}"
