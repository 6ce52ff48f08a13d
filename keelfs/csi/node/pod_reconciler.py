"""Decides when a mount needs a new pod. A new pod takes over from the old one, so one step serves for the first start, a crash,
an eviction, an upgrade and a rollback.

A mount pod never preempts another pod. On a full node it gets the slot of the node's placeholder pod, or it waits.
"""

from __future__ import annotations

import secrets
import time
from typing import TYPE_CHECKING, Final

from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.base.retry import RetryPolicy
from keelfs.csi.node import mount_pod
from keelfs.csi.node.control_groups import PodGroup
from keelfs.fuseclient.takeover.status import State

if TYPE_CHECKING:
    from collections.abc import Callable

    from keelfs.csi.api import Json
    from keelfs.csi.node.host import Host
    from keelfs.csi.node.record import Record
    from keelfs.csi.node.state_dir import StateDir

#: A container whose process is stuck in the kernel cannot restart, and its status does not show that.
_RESTART_S: Final = 5.0
_LOOK_MAX_S: Final = 10.0
_UPGRADE_LOOK_MAX_S: Final = 300.0  # while an older pod serves
#: Between deletions of the placeholder. The scheduler backs off from our pod for up to 10 s, and meanwhile others get the slot.
_PLACEHOLDER_RETRY: Final = RetryPolicy(7.5, 3600.0)
_RETRY: Final = RetryPolicy(1.0, 30.0)  # between pods that never serve
_UPGRADE_RETRY: Final = RetryPolicy(1.0, 600.0)  # the same while an older pod serves: each attempt makes programs wait

_log = get_logger(__name__)


class PodReconciler:
    """The pods of one mount. `trouble`: the last failure since the newest pod has served. Methods raise ApiError."""

    def __init__(self, host: Host, record: Record, state: StateDir, save: Callable[[], None]) -> None:
        self.trouble = ""
        self._host = host
        self._record = record
        self._state = state
        self._save = save
        self._held_s = time.monotonic()  # when the newest pod last held the mount, or was created
        self._exists, self._waits_for_node = True, False
        self._failures = self._slots_freed = 0
        self._look_s = self._created_s = self._placeholder_s = 0.0
        self._group: PodGroup | None = PodGroup(host.cgroup_root, record.pod_uid)  # None: the node has none that we know
        self._oom_kills: int | None = None  # until the first look: a predecessor has reported earlier ones

    async def reconcile(self, wanted: Json, wanted_digest: str) -> None:
        """Take one step towards a pod like `wanted` that serves the mount. While one does, this makes no request."""
        record, status = self._record, self._state.status()
        holder = status.holder if self._state.has_holder() else ""
        holds = bool(holder) and holder == record.pod
        if holds:
            self._held_s = time.monotonic()
            if status.state is State.SERVING:
                self._failures, self.trouble = 0, ""
                await self._delete(record.earlier_pods)
        self._tend_group(is_running=holds)
        stays = record.pod and self._exists and not self._state.is_leaving(record.pod)
        if wanted_digest != record.pod_digest and (not holder or self._host.may_upgrade()):
            self._failures, self.trouble = 0, ""
        elif stays and (holds or not await self._is_lost(has_held=status.holder == record.pod, is_served=bool(holder))):
            return
        if await self._replace(wanted, wanted_digest, holder):
            # The last holder stays even if it is dead. If the node has no slot for the new pod, the kubelet restarts that one.
            await self._delete([name for name in record.earlier_pods if name != status.holder])

    @property
    def waits_for_node(self) -> bool:
        """Whether the newest pod does not run because the node is full or under pressure. That passes."""
        return self._waits_for_node and bool(self.trouble)

    async def end(self) -> None:
        """Delete all pods. The next `reconcile` creates one."""
        if self._record.pod:
            self._record.earlier_pods.append(self._record.pod)
            self._record.pod = ""
            self._save()
        await self._delete(self._record.earlier_pods)

    def _tend_group(self, *, is_running: bool) -> None:
        """Keep the pod's CPU weight, which systemd may reset. Notice a killed worker, which the pod's status does not show."""
        if self._group is None:
            return
        if not self._group.raise_weight() and is_running:
            _log.warning("cannot raise the CPU weight of a mount pod; set mountCpuRequest", pod=self._record.pod)
            self._group = None
            return
        before, self._oom_kills = self._oom_kills, self._group.oom_kills()
        if before is not None and self._oom_kills > before:
            self.trouble = mount_pod.OUT_OF_MEMORY

    async def _is_lost(self, *, has_held: bool, is_served: bool) -> bool:
        waited_s = time.monotonic() - self._held_s
        is_stuck = has_held and waited_s > _RESTART_S
        if time.monotonic() < self._look_s or waited_s < 1:
            return is_stuck
        self._look_s = time.monotonic() + min(_UPGRADE_LOOK_MAX_S if is_served else _LOOK_MAX_S, max(1.0, waited_s / 10))
        pod = await self._host.cluster.mount_pod(self._record.pod)
        if pod is None:
            return True
        if not (mount_pod.unschedulable(pod) and await self._free_a_slot()):
            self.trouble = mount_pod.trouble(pod) or self.trouble
        self._waits_for_node = mount_pod.waits_for_node(pod)
        return is_stuck or mount_pod.needs_replacement(pod)

    async def _free_a_slot(self) -> bool:
        if time.monotonic() < self._placeholder_s:
            return False
        self._slots_freed += 1
        self._placeholder_s = time.monotonic() + _PLACEHOLDER_RETRY.delay_s(self._slots_freed)
        return await self._host.cluster.delete_placeholder()

    async def _replace(self, wanted: Json, wanted_digest: str, holder: str) -> bool:
        """Returns whether there is a new pod."""
        record, now_s = self._record, time.monotonic()
        retry = _UPGRADE_RETRY if holder and not self._state.is_leaving(holder) else _RETRY
        if self._failures and now_s < self._created_s + retry.delay_s(self._failures):
            return False
        self._failures, self._created_s = self._failures + 1, now_s
        if self._exists:  # otherwise the last request may have taken effect after all, so keep its name
            record.earlier_pods += [record.pod] if record.pod else []
            record.pod = f"keelfs-mount-{self._state.path.parent.name}-{secrets.token_hex(3)}"
        record.pod_digest, self._exists = wanted_digest, False
        self._save()
        try:
            record.pod_uid = await self._host.cluster.create_pod(
                {**wanted, "metadata": wanted["metadata"] | {"name": record.pod}}
            )
        except ClientError as error:
            self.trouble = f"the driver cannot create a mount pod: {error}. Check the namespace's quotas and admission policies"
            return False
        _log.info("created a mount pod", pod=record.pod, after=record.earlier_pods, trouble=self.trouble)
        self._exists, self._held_s = True, time.monotonic()
        self._look_s = self._placeholder_s = self._slots_freed = 0
        self._group, self._oom_kills = PodGroup(self._host.cgroup_root, record.pod_uid), 0
        self._save()
        return True

    async def _delete(self, names: list[str]) -> None:
        for name in list(names):
            await self._host.cluster.delete_pod(name)
            self._record.earlier_pods.remove(name)
            self._save()
