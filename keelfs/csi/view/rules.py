"""The likely cause of each problem, and what to do. The first rule that fits applies, so specific ones come first.

Commands stand between backticks. {namespace}, {name} and {node} are the object's; {driver} is the driver's namespace.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from keelfs.csi.view.records import Claim, Event, Node, Pod, StorageClass

PATIENCE_S: Final = 60.0  # before a wait without any message counts as a problem
RECENT_S: Final = 15 * 60.0  # for how long a past failure is shown
_NOT_PULLED: Final = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName")
#: Matches `reason: message`. The kubelet also reports a pod's own missing Secrets and ConfigMaps as FailedMount.
_OF_STORAGE: Final = re.compile(r"FailedMount: .*(MountDevice|rpc error|keelfs)|Mount|Token|Provision")


@dataclass(frozen=True)
class Case:
    """A pod or a claim, and its surroundings."""

    now_s: float
    events: Sequence[Event] = ()  # the newest first
    pod: Pod | None = None
    node: Node | None = None  # of the pod; None if it has none, or the node is gone
    has_driver: bool = True  # on that node
    claim: Claim | None = None
    storage_class: StorageClass | None = None  # of the claim
    users: int = 0  # the pods of the claim
    is_full: bool = False

    @cached_property
    def is_starting(self) -> bool:
        """Of a pod: its storage may be the reason why it does not run."""
        pod = self.pod
        return pod is not None and pod.phase == "Pending" and not pod.started and not pod.deadline_s

    @cached_property
    def is_unbound(self) -> bool:
        return self.claim is not None and self.claim.state == "Pending"

    @cached_property
    def messages(self) -> list[str]:
        """The errors that still apply. Events outlast their causes, so they count only while the object waits."""
        own = [one.said for one in self.pod.containers] if self.pod else [self.claim.said] if self.claim else []
        sidecars = self.pod.containers if self.pod and self.pod.has_sidecars else ()
        is_waiting = (self.is_starting or self.is_unbound) and all(one.waiting and not one.restarts for one in sidecars)
        told = [one.message for one in self.events if is_waiting and _OF_STORAGE.match(f"{one.reason}: {one.message}")]
        return [text for text in (*own, *told[:2]) if text and not text.startswith("back-off")]


class Rule(NamedTuple):
    key: str
    level: str  # "down": programs cannot work; or "warn"
    cause: str
    remedy: str
    evidence: Callable[[Case], object]  # false if the rule does not fit; a text is shown


class Problem(NamedTuple):
    rule: Rule
    evidence: str


def _says(pattern: str) -> Callable[[Case], object]:
    compiled = re.compile(pattern, re.IGNORECASE)
    return lambda case: next(filter(compiled.search, case.messages), "")


def _event(reason: str) -> Callable[[Case], object]:
    return lambda case: next((one.message for one in case.events if one.reason == reason and _is_recent(case, one.last_s)), "")


def _of_pod(fits: Callable[[Case, Pod], object]) -> Callable[[Case], object]:
    return lambda case: case.pod and fits(case, case.pod)


def _of_claim(fits: Callable[[Case, Claim], object]) -> Callable[[Case], object]:
    return lambda case: case.claim and fits(case, case.claim)


def _is_recent(case: Case, time_s: float) -> bool:
    return case.now_s - time_s < RECENT_S


def _is_overdue(case: Case, time_s: float) -> bool:
    return 0 < time_s < case.now_s - PATIENCE_S


def _unmounted(case: Case, pod: Pod) -> bool:
    return bool(pod.node) and case.is_starting and not pod.has_sidecars and pod.mounted is None


def _not_pulled(case: Case, pod: Pod) -> object:
    own = (one.said or one.waiting for one in pod.containers if one.waiting in _NOT_PULLED)
    return next(own, "") or next((text for text in case.messages if any(reason in text for reason in _NOT_PULLED)), "")


def _out_of_memory(case: Case, pod: Pod) -> object:
    """The CSI node plugin replaces such a mount pod, and then only its event tells."""
    told = (one.message for one in case.events if "OOMKilled" in one.message and _is_recent(case, one.last_s))
    return next(told, "") or any(one.ended == "OOMKilled" and _is_recent(case, one.ended_s) for one in pod.containers)


RULES: Final = (
    Rule(
        "node-down",
        "down",
        "The node does not respond",
        "Start {node}. If it is off for good, run `kubectl delete node {node}`, so that its pods can start elsewhere.",
        _of_pod(lambda case, pod: pod.node and pod.phase != "Failed" and not (case.node and case.node.ready)),
    ),
    Rule(
        "pod-stuck",
        "down",
        "The pod is stuck in Terminating",
        "Its volume cannot be unmounted, or its data cannot be stored. Check the servers, the object store, and the driver's "
        "pod on {node}. A forced deletion can lose unsynced data.",
        _of_pod(lambda case, pod: _is_overdue(case, pod.deadline_s)),
    ),
    Rule(
        "no-driver",
        "down",
        "The driver is missing on the node",
        "Look for its pod on {node} with `kubectl -n {driver} get pods -o wide`, and check its tolerations. If the node cannot "
        "run it, create the pod again with the label `keelfs.io/sidecar=true`.",
        _of_pod(lambda case, pod: _unmounted(case, pod) and not case.has_driver),
    ),
    Rule(
        "image",
        "down",
        "The mount's image cannot be pulled",
        "Correct `mountImage` in the StorageClass or the node settings, or give the namespace {namespace} a pull secret.",
        _of_pod(_not_pulled),
    ),
    Rule(
        "no-token",
        "down",
        "The sidecar has no token",
        "The webhook writes it when the claim is bound. See `kubectl -n {driver} logs -l app.kubernetes.io/component=webhook`.",
        lambda case: not _event("TokenFailed")(case) and _says(r'secret "keelfs-token-\S+ not found')(case),
    ),
    Rule(
        "secret",
        "down",
        "The Secret is missing or wrong",
        "Create the Secret that the class or the PersistentVolume names, with `servers`, `ca.crt`, `tls.crt` and `tls.key`.",
        _says(r"secrets? \S+ (not found|does not exist)|failed to find the secret|the Secret (\S+ )?(is|lacks|has|cannot)"),
    ),
    Rule(
        "grant",
        "down",
        "KeelFS refuses the grant",
        "Give the Secret's certificate a grant for the directory with `keelfs grant add`. Provisioning also needs `--quotas`.",
        _says(r"has no grant|the grant of|has only the role|--quotas"),
    ),
    Rule(
        "certificate",
        "down",
        "A certificate or token is not accepted",
        "Renew the Secret's certificate, and check that `ca.crt` is the cluster's CA. The clocks must agree.",
        _says(r"certificate|the token (expired|is not valid)"),
    ),
    Rule(
        "store",
        "down",
        "The mount cannot use the object store",
        "Check the store, and the bucket's keys in the Secret. Sidecars get no keys, so their volumes need presigned URLs.",
        _says(r"object store"),
    ),
    Rule(
        "no-volume",
        "down",
        "The KeelFS volume or directory does not exist",
        "Create it, or correct `volume` and `path` in the StorageClass or the PersistentVolume.",
        _says(r"no (such )?(volume|directory)|(volume|directory) \S+ does not exist"),
    ),
    Rule(
        "servers",
        "down",
        "The metadata servers do not answer",
        "Check the Overview page, `servers` in the Secret, and the network policies.",
        _says(r"no server answers|cannot attach to|did not answer|no leader"),
    ),
    Rule(
        "parameters",
        "down",
        "A setting of the StorageClass or the PersistentVolume is wrong",
        "Create it again with the correct setting. Kubernetes does not allow editing it.",
        _says(r"reference/kubernetes\.md|no mount option"),
    ),
    Rule(
        "memory",
        "warn",
        "The mount ran out of memory",
        "Programs pause while it restarts. Raise `mountMemoryLimit`, or lower the mount option `buffer_size`.",
        _of_pod(_out_of_memory),
    ),
    Rule(
        "evicted",
        "warn",
        "The node evicted the mount pod",
        "Free memory or disk space on {node}. Raise `mountMemoryRequest`, or lower `cacheSize`.",
        _of_pod(lambda _, pod: pod.mounted and pod.phase == "Failed" and (pod.said or pod.reason)),
    ),
    Rule(
        "crash",
        "down",
        "The mount keeps failing",
        "Read its log with `kubectl -n {namespace} logs {name} --all-containers`.",
        _of_pod(lambda _, pod: next((one.said or True for one in pod.containers if one.waiting == "CrashLoopBackOff"), "")),
    ),
    Rule(
        "token",
        "down",
        "The sidecar's token cannot be issued",
        "Correct what the message names. A running mount works until its token expires.",
        _event("TokenFailed"),
    ),
    Rule(
        "not-mounted",
        "down",
        "The volume cannot be mounted",
        "See `kubectl -n {namespace} describe pod {name}`, and the log of the driver's pod on {node}.",
        lambda case: case.is_starting and next(iter(case.messages), ""),
    ),
    Rule(
        "unschedulable",
        "warn",
        "No node can run the pod",
        "Add capacity, or change the pod's requests and selectors. Only one pod can use a ReadWriteOncePod claim.",
        _of_pod(lambda _, pod: pod.reason == "Unschedulable" and "unbound" not in pod.said and (pod.said or True)),
    ),
    Rule(
        "recreated",
        "warn",
        "The mount was lost and created again",
        "Programs got errors on their open files. Restart the pod: `kubectl -n {namespace} delete pod {name}`.",
        _event("MountRecreated"),
    ),
    Rule(
        "unavailable",
        "warn",
        "The mount was unavailable",
        "Programs wait until it is back. Check the mount pods on {node}.",
        _event("MountUnavailable"),
    ),
    Rule(
        "restarted",
        "warn",
        "The mount pod failed and was replaced",
        "Programs only paused. If it happens again, follow the message.",
        _event("MountRestarted"),
    ),
    Rule(
        "upgrade",
        "warn",
        "The mount could not be upgraded",
        "The old version still serves it. Correct `mountImage` in the node settings.",
        _event("MountUpgradeFailed"),
    ),
    Rule(
        "expiring",
        "warn",
        "The Secret's certificate expires soon",
        "Run `keelfs cluster certs renew`, and update the Secret.",
        _event("CertificateExpiring"),
    ),
    Rule(
        "lost",
        "down",
        "The claim's PersistentVolume was deleted",
        "Create the PersistentVolume again with the same name, `volume` and `path`, if its directory still exists.",
        _of_claim(lambda _, claim: claim.phase == "Lost"),
    ),
    Rule(
        "in-use",
        "warn",
        "The claim is deleted, but pods still use it",
        "They keep their data until they end. Delete them to finish: `kubectl -n {namespace} describe pvc {name}` lists them.",
        _of_claim(lambda case, claim: claim.deleted_s and case.users),
    ),
    Rule(
        "no-class",
        "down",
        "The claim's StorageClass does not exist",
        "Create the class, or create the claim again with one from `kubectl get storageclass`.",
        _of_claim(lambda case, claim: case.is_unbound and not case.storage_class and claim.storage_class),
    ),
    Rule(
        "controller",
        "down",
        "The claim cannot be provisioned or expanded",
        "Correct what the message names. The controller tries again by itself.",
        lambda case: case.claim and next(iter(case.messages), ""),
    ),
    Rule(
        "pending",
        "down",
        "The claim is pending",
        "The controller may not be running. See `kubectl -n {driver} logs -l app.kubernetes.io/component=controller`.",
        _of_claim(
            lambda case, claim: (
                case.is_unbound
                and _is_overdue(case, claim.created_s)
                and not (case.storage_class and case.storage_class.waits_for_pod and not case.users)
            )
        ),
    ),
    Rule(
        "full",
        "down",
        "The claim is full",
        "Writes fail with EDQUOT or ENOSPC. Delete files, or raise the request with `kubectl -n {namespace} edit pvc {name}`.",
        lambda case: case.is_full,
    ),
)


def diagnose(case: Case) -> Problem | None:
    for rule in RULES:
        if found := rule.evidence(case):
            return Problem(rule, found if isinstance(found, str) else "")
    return None
