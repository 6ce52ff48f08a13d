"""The names that packaging/helm/keelfs/templates/meta.yaml gives to the metadata pods and their Services."""

from __future__ import annotations

from typing import Final

NAME: Final = "keelfs-meta"  # of the StatefulSet, its Secret, and the Service for any pod that is ready
CLIENT_PORT, ADMIN_PORT, PEER_PORT = 7420, 7421, 7422


def pod(number: int) -> str:
    """The name of a metadata pod, which is also that of its node and of its own Service."""
    return f"{NAME}-{number}"


def host(service: str, namespace: str) -> str:
    return f"{service}.{namespace}.svc"


def any_admin(namespace: str) -> str:
    """The administration address of any pod that is ready."""
    return f"{host(NAME, namespace)}:{ADMIN_PORT}"
