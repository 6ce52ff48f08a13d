"""Fits advice to servers that run in the pods of the Helm chart, where Kubernetes starts them and the chart sets them up.

Advice is written for servers on machines. `for_pods` replaces each remedy that does not work in a pod. It is applied by whoever
knows the place: a process in a server's pod applies it to its errors and logs, and the verdict to a cluster whose nodes report
that they run in pods. tests/repository/test_advice.py finds advice that the table misses.
"""

from __future__ import annotations

import os
import re
from typing import Final

REBUILD_SITE: Final = "'Rebuild a site' in docs/guides/kubernetes-two-sites.md"
#: A node that does not answer cannot name its pod, which need not have the node's name.
FIND_PODS: Final = "`kubectl get pods -A -o wide -l app.kubernetes.io/name=keelfs,app.kubernetes.io/component=meta`"

_REPLACE_NODE: Final = "as 'Upgrade and repair' in docs/operations/kubernetes-for-administrators.md describes"
#: A pattern of a remedy, and its replacement.
_REMEDIES: Final = {
    r"`?keelfs mirror (demote|create --replace)`?": f"the steps of {REBUILD_SITE}",
    r"([Rr])emove (it|this node|that node|the node|each such node)(?: from the cluster)?,? and add it again"
    r"(?: with an empty directory)?": rf"\1eplace \2, {_REPLACE_NODE}",
    r"stop its server\. Before you add it again, .*": f"lower the chart's meta.replicas, or replace it, {_REPLACE_NODE}",
    r"use 'keelfs cluster init' or 'keelfs cluster add'": "see the log of the pod's container `join`",
    r"with [`']keelfs cluster add[`']": "with the chart's meta.replicas",
    r"`keelfs cluster certs renew`, or replace the CA with `keelfs cluster certs add-ca`": (
        "the CronJob keelfs-renew, or replace the CA, as docs/reference/kubernetes.md describes"
    ),
    r"with: keelfs cluster certs renew": "with the CronJob keelfs-renew",
    r"`keelfs format` or `keelfs backup setup` has written it .* --recovery-key": (
        "It is in the Secret keelfs-recovery. Repeat the command with `kubectl exec -i`, and give it your copy of that key: "
        "--recovery-key /dev/stdin < recovery.key. If the command asks a question, also give --yes"
    ),
    r"under systemd: in /etc/keelfs/meta-NAME\.env": "in the Secret that the chart's store.secret names",
    r"If it has stopped, start it again with 'systemctl .*? data directory\.": (
        f"If its server runs in a pod, {FIND_PODS} shows whether that is ready."
    ),
    r"^timedatectl set-ntp true": "on the pod's machine: timedatectl set-ntp true",
    r"start it with systemd, or with: .*": "Kubernetes starts it again",
    r"(set LimitNOFILE=\d+ in the server's systemd unit, .*|raise `ulimit -v` or systemd's LimitAS)": (
        "raise the limit in the container runtime of the pod's machine"
    ),
}


def in_pod() -> bool:
    """Whether this process runs in any pod."""
    return "KUBERNETES_SERVICE_HOST" in os.environ


def in_server_pod() -> bool:
    """Whether this process runs in a server's pod, where the chart sets POD. A server in any other pod is managed by hand."""
    return in_pod() and "POD" in os.environ


def for_pods(text: str) -> str:
    """Replace the remedies in a text with those for servers in pods."""
    for pattern, replacement in _REMEDIES.items():
        text = re.sub(pattern, replacement, text)
    return text


def fitted(text: str) -> str:
    """Fit the remedies in a text to the place of this process."""
    return for_pods(text) if in_server_pod() else text
