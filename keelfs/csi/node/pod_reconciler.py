"""Decides when a mount needs a new pod. A new pod takes over from the old one, so the same step handles the first start, a
crash, an eviction, an upgrade and a rollback.

A mount pod never preempts another pod. On a full node it gets the slot of the node's placeholder pod, or it waits.
"""

from __future__ import annotations

import secrets
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.base.retry import RetryPolicy
from keelfs.csi.node import mount_pod
from keelfs.csi.node.control_groups import PodGroup
from keelfs.csi.node.mount_pod import Cause, PodFailure
from keelfs.fuseclient.takeover.status import HolderState

if TYPE_CHECKING:
    from collections.abc import Callable

    from keelfs.csi.api import Json
    from keelfs.csi.node.host import Host
    from keelfs.csi.node.record import NodeMountRecord
    from keelfs.csi.node.state_dir import StateDir

#: How long a pod has to restart before it is replaced. A container whose process is stuck in the kernel cannot restart, and its
#: status does not show that.
_RESTART_S: Final = 5.0
_POLL_MAX_S: Final = 10.0
_UPGRADE_POLL_MAX_S: Final = 300.0  # while an older pod serves
#: The delay before the placeholder pod is deleted again. One deletion may not suffice: the scheduler retries our pod only after
#: up to 10 s, and meanwhile another pod may take the free slot.
_PLACEHOLDER_RETRY: Final = RetryPolicy(7.5, 3600.0)
_RETRY: Final = RetryPolicy(1.0, 30.0)  # between pods that never serve
_UPGRADE_RETRY: Final = RetryPolicy(1.0, 600.0)  # used while an older pod serves, because each attempt blocks programs

_log = get_logger(__name__)


@dataclass(slots=True)
class _NewestPod:
    """What the reconciler knows about the newest pod. Times are monotonic."""

    held_s: float  # when the pod was last seen as the mount's holder, or else when it was created
    exists: bool = True  # False if the request to create the pod has failed
    next_poll_s: float = 0.0  # when to read the pod's status again
    placeholder_s: float = 0.0  # the earliest time at which the placeholder pod may be deleted again
    slots_freed: int = 0
    oom_kills: int | None = None  # None until the first check; the previous plugin process reported earlier kills


class PodReconciler:
    """Creates and deletes the pods of one mount. Methods raise ApiError.

    `failure` is the latest failure, which is cleared when the newest pod serves.
    """

    def __init__(self, host: Host, record: NodeMountRecord, state: StateDir, save: Callable[[], None]) -> None:
        self.failure: PodFailure | None = None
        self._host = host
        self._record = record
        self._state = state
        self._save = save
        self._newest = _NewestPod(time.monotonic())
        self._failures, self._created_s = 0, 0.0  # pods in a row that have not served, and when the last was created
        self._groups: dict[str, PodGroup | None] = {}  # by pod name; None if its cgroup was not found
        if record.pod_uid:
            self._groups[record.pod] = PodGroup(host.cgroup_root, record.pod_uid)

    async def reconcile(self, desired: Json, desired_digest: str) -> None:
        """Take one step toward having the mount served by a pod that matches `desired`.

        While such a pod serves, this makes no API request.
        """
        record, status = self._record, self._state.status()
        holder = status.holder if self._state.has_holder() else ""
        newest_is_holder = bool(holder) and holder == record.pod
        if newest_is_holder:
            self._newest.held_s = time.monotonic()
            if status.state is HolderState.SERVING:
                self._failures, self.failure = 0, None
                await self._delete(record.earlier_pods)
        await self._keep_weights(holder)
        self._notice_oom_kills()
        newest_is_usable = record.pod and self._newest.exists and not self._state.is_leaving(record.pod)
        if desired_digest != record.pod_digest and (not holder or self._host.may_upgrade()):
            self._failures, self.failure = 0, None
        elif newest_is_usable and (
            newest_is_holder or not await self._is_lost(has_held=status.holder == record.pod, is_served=bool(holder))
        ):
            return
        if await self._replace(desired, desired_digest, holder):
            # Keep the pod of the last holder even if it is dead. If the node has no slot for the new pod, the kubelet restarts
            # the old pod.
            await self._delete([name for name in record.earlier_pods if name != status.holder])

    @property
    def message(self) -> str:
        """The message of the current failure; empty if there is none."""
        return self.failure.message if self.failure else ""

    def has_failure(self, cause: Cause) -> bool:
        return self.failure is not None and self.failure.cause is cause

    async def delete_all(self) -> None:
        """Delete all pods. The next `reconcile` creates one."""
        if self._record.pod:
            self._record.earlier_pods.append(self._record.pod)
            self._record.pod = self._record.pod_uid = ""
            self._save()
        await self._delete(self._record.earlier_pods)

    async def _keep_weights(self, holder: str) -> None:
        """Raise the CPU weight of the newest pod and of the holder's pod, because systemd may have reset it.

        The two differ while an earlier pod serves and its successor waits.
        """
        if holder and holder not in self._groups and holder in (self._record.pod, *self._record.earlier_pods):
            pod = await self._host.cluster.mount_pod(holder)
            self._groups[holder] = PodGroup(self._host.cgroup_root, pod["metadata"]["uid"]) if pod else None
        for name in {holder, self._record.pod}:
            if (group := self._groups.get(name)) and not group.raise_weight() and name == holder:
                _log.warning("cannot raise the CPU weight of a mount pod; set mountCpuRequest", pod=name)
                self._groups[name] = None

    def _notice_oom_kills(self) -> None:
        """Report new OOM kills in the pod's cgroup. The pod's status does not show a killed worker."""
        if group := self._groups.get(self._record.pod):
            before, self._newest.oom_kills = self._newest.oom_kills, group.oom_kills()
            if before is not None and self._newest.oom_kills > before:
                self.failure = mount_pod.OUT_OF_MEMORY

    async def _is_lost(self, *, has_held: bool, is_served: bool) -> bool:
        newest, now_s = self._newest, time.monotonic()
        waited_s = now_s - newest.held_s
        is_stuck = has_held and waited_s > _RESTART_S
        if now_s < newest.next_poll_s or waited_s < 1:
            return is_stuck
        newest.next_poll_s = now_s + min(_UPGRADE_POLL_MAX_S if is_served else _POLL_MAX_S, max(1.0, waited_s / 10))
        pod = await self._host.cluster.mount_pod(self._record.pod)
        if pod is None:
            return True
        if not (mount_pod.unschedulable(pod) and await self._free_a_slot()):
            self.failure = mount_pod.failure(pod) or (None if self.has_failure(Cause.NO_CAPACITY) else self.failure)
        return is_stuck or mount_pod.needs_replacement(pod)

    async def _free_a_slot(self) -> bool:
        newest = self._newest
        if time.monotonic() < newest.placeholder_s:
            return False
        newest.slots_freed += 1
        newest.placeholder_s = time.monotonic() + _PLACEHOLDER_RETRY.delay_s(newest.slots_freed)
        return await self._host.cluster.delete_placeholder()

    async def _replace(self, desired: Json, desired_digest: str, holder: str) -> bool:
        """Create the next mount pod unless the backoff is still running, and return whether a pod was created."""
        record, now_s = self._record, time.monotonic()
        retry = _UPGRADE_RETRY if holder and not self._state.is_leaving(holder) else _RETRY
        if self._failures and now_s < self._created_s + retry.delay_s(self._failures):
            return False
        self._failures, self._created_s = self._failures + 1, now_s
        # After a failed create request, reuse the pod's name, because that request may have taken effect after all.
        if self._newest.exists:
            record.earlier_pods += [record.pod] if record.pod else []
            record.pod = f"keelfs-mount-{self._state.path.parent.name}-{secrets.token_hex(3)}"
        record.pod_digest, record.pod_uid, self._newest.exists = desired_digest, "", False
        self._save()
        try:
            record.pod_uid = await self._host.cluster.create_pod(
                {**desired, "metadata": desired["metadata"] | {"name": record.pod}}
            )
        except ClientError as error:
            message = f"the driver cannot create a mount pod: {error}. Check the namespace's quotas and admission policies"
            self.failure = PodFailure(Cause.OTHER, message)
            return False
        _log.info("created a mount pod", pod=record.pod, after=record.earlier_pods, trouble=self.message)
        self._newest = _NewestPod(time.monotonic(), oom_kills=0)
        self._groups[record.pod] = PodGroup(self._host.cgroup_root, record.pod_uid)
        self._save()
        return True

    async def _delete(self, names: list[str]) -> None:
        for name in list(names):
            await self._host.cluster.delete_pod(name)
            self._record.earlier_pods.remove(name)
            self._groups.pop(name, None)
            self._save()
