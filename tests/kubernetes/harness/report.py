"""The state of a cluster, for the report of a test that has failed."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tests.kubernetes.harness.cluster import Kubernetes

_LINES: Final = 30


def describe(cluster: Kubernetes) -> str:
    """Describe the nodes, pods, claims and recent events, with the log tail of each container's current and previous run."""
    kubectl = ("kubectl", "get", "--all-namespaces", "--request-timeout=20s")
    objects = cluster.site.run(*kubectl, "nodes,pods,pvc", "--output=wide", check=False)
    events = cluster.site.run(*kubectl, "events", "--sort-by=.metadata.creationTimestamp", check=False)
    parts = [objects.stdout + objects.stderr, *events.stdout.splitlines()[-2 * _LINES :]]
    for node in cluster.nodes.values():
        for log in sorted(node.disk.glob("var/log/pods/*/*/*.log")):
            parts += [f"--- {node.name} {'/'.join(log.parts[-3:])}", *(line.split(" ", 3)[-1] for line in _tail(log))]
        errors = [line[:400] for line in _tail(node.disk / "var/log/kubelet.log") if line.startswith("E")]
        parts += [f"--- {node.name} kubelet", *errors[-8:]]
    return "\n".join(parts)


def _tail(log: Path) -> list[str]:
    try:
        return log.read_text(errors="replace").splitlines()[-_LINES:]
    except FileNotFoundError:  # its pod has just been deleted
        return []
