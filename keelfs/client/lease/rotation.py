"""Shares the lease on a contended directory with the other mounts that change it (docs/concepts/leases.md, "Rotation").

A change under a lease is much cheaper than a change that the servers decide. So if several mounts do little else but change one
directory, they finish sooner by taking turns with the lease. One turn is a *quantum*. The leader keeps the queue of waiting
mounts (metaserver/lease/rotations.py).

Taking turns would slow down programs that compute between their changes, or that wait for each other. So a mount measures its
rate of changes before it joins, and leaves after the first round that does not beat this rate. A *round* consists of the wait
for a quantum and the quantum itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from dataclasses import dataclass
from typing import Final

from keelfs.base.bounded import Recent
from keelfs.base.errors import FsError
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.lease.demand import QUIET_S
from keelfs.client.lease.link import SessionLink
from keelfs.protos import meta_pb2 as pb

QUANTUM_S: Final = 0.4
#: The rate without a lease is measured over SAMPLE_CHANGES changes. The mount joins a rotation if it spent more than
#: _WAITING_FRACTION of that time waiting for their answers.
SAMPLE_CHANGES: Final = 12
_WAITING_FRACTION: Final = 0.2
#: A mount ends its quantum early if it sends no request and makes no change for this long.
_IDLE_S: Final = 0.04
_SAMPLES_MAX: Final = 1024


@dataclass(slots=True)
class _Sample:
    """Timings of the latest changes that the service has decided in one directory.

    `previous_s` is the duration of the previous sample.
    """

    changes: int = 0
    began_s: float = 0.0
    waited_s: float = 0.0
    previous_s: float = 0.0
    contended_until_s: float = -math.inf


class Rotation:
    """A mount's participation in at most one rotation. Times are on the event loop's clock.

    `directory` is the directory whose lease rotates, or 0. `changes` counts this mount's changes in that directory during the
    current round. The Router increments it for changes under the lease.
    """

    def __init__(self, link: SessionLink) -> None:
        self.directory = 0
        self.has_quantum = False
        self.changes = 0
        self._queued: asyncio.Future[pb.Response] | None = None  # the last request for a quantum
        self._link = link
        self._clock = asyncio.get_running_loop().time
        self._samples: Recent[int, _Sample] = Recent(_SAMPLES_MAX)
        self._tasks = BackgroundTasks()
        link.events.is_rotating.subscribe(lambda ino: ino == self.directory)
        link.events.session_ended.subscribe(lambda _: self.stop())

    def changed_elsewhere(self, ino: int, *, overlaps: bool) -> None:
        """Record that another mount has changed the directory. `overlaps` means that a change of this mount is in flight.

        Mounts whose changes never overlap in time gain nothing from a rotation, so only an overlap marks the directory as
        contended. After that, every notification extends the contention, because even on a busy mount many notifications arrive
        while no change is in flight.
        """
        if (sample := self._samples.get(ino)) is not None and (overlaps or sample.contended_until_s > -math.inf):
            sample.contended_until_s = self._clock() + QUIET_S

    def count_remote_change(self, ino: int, sent_s: float) -> None:
        """Count a change of names that the service has decided, and join the directory's rotation if that may be faster."""
        if self.directory:
            self.changes += ino == self.directory
            return
        now_s, sample = self._clock(), self._samples.get(ino)
        if sample is None:
            self._samples.put(ino, sample := _Sample())
        if not sample.changes:
            sample.began_s, sample.waited_s = sent_s, 0.0
        sample.changes += 1
        sample.waited_s += now_s - sent_s
        if sample.changes < SAMPLE_CHANGES:
            return
        sample.changes = 0
        # Use the faster of two samples as the baseline. Against a sample that includes a stall, every round would seem fast.
        elapsed_s = now_s - sample.began_s
        shorter_s, sample.previous_s = min(elapsed_s, sample.previous_s), elapsed_s
        if not shorter_s or now_s >= sample.contended_until_s:
            return
        if sample.waited_s > _WAITING_FRACTION * elapsed_s and self._may_wait(ino):
            self.directory = ino
            self._tasks.start(self._take_part(shorter_s / SAMPLE_CHANGES))

    async def await_quantum(self) -> bool:
        """Wait while the mount is in the queue, and return whether it has the quantum.

        Changes wait here rather than at the leader. A create that waited at the leader would count as an open in flight. During
        an open, the session cannot report closed files, and soon holds back all its requests (session/session.py).
        """
        if self._queued is not None and not self.has_quantum:
            await asyncio.wait([self._queued])
        return self.has_quantum

    def stop(self) -> None:
        """Leave the rotation without notifying the leader, because the stream has ended."""
        self._tasks.cancel()
        self.directory, self.has_quantum = 0, False

    def _may_wait(self, ino: int) -> bool:
        """Return whether changes may wait for a quantum. They may only if the kernel caches no name in the directory.

        A waiting change holds the kernel's lock on its directory. Invalidating a cached name needs the same lock, so the wait
        would delay all of this mount's acknowledgements of invalidations. The cached names of a contended directory expire
        soon.
        """
        return not any(self._link.events.caches_names.ask(ino))

    async def _take_part(self, unleased_s: float) -> None:
        """Take part in rounds while that is faster than working without a lease, at `unleased_s` per change."""
        with contextlib.suppress(FsError):  # the leader ends an overdue quantum by itself
            was_ever_faster, should_continue = False, True
            while should_continue:
                began_s, self.changes = self._clock(), 0
                self._queued = self._ask(pb.RotateLease.ENQUEUE)
                members = (await self._queued).rotation_size
                if members < (2 if was_ever_faster else 1):  # in the first round, the others may not have joined yet
                    break
                is_busy = await self._use_quantum()
                is_faster = self.changes * unleased_s > self._clock() - began_s
                was_ever_faster |= is_faster
                should_continue = is_faster and is_busy and self._may_wait(self.directory)
            # A single slow round may be chance, so a mount that was faster before sends LEAVE, and can join again. It sends
            # GIVE_UP only if its first round after joining is slow.
            if members:
                await self._ask(pb.RotateLease.LEAVE if was_ever_faster else pb.RotateLease.GIVE_UP)
        self.directory = 0

    async def _use_quantum(self) -> bool:
        """Let changes request the lease for one quantum. Return False if the mount became idle before the quantum was over."""
        self.has_quantum = True
        self._link.events.quantum_began.emit(self.directory)  # or the kernel might cache names again; see `_may_wait`
        is_busy = True
        ends_s = self._clock() + QUANTUM_S
        while is_busy and self._clock() < ends_s:
            before = self._activity()
            await asyncio.sleep(_IDLE_S)
            is_busy = self._activity() != before or self._link.session.unanswered > 0
        self.has_quantum = False
        return is_busy

    def _activity(self) -> tuple[int, int]:
        return self.changes, self._link.session.last_id

    def _ask(self, action: pb.RotateLease.Action.ValueType) -> asyncio.Future[pb.Response]:
        rotate = pb.RotateLease(ino=self.directory, action=action)
        return self._link.sender.send(pb.Request(rotate_lease=rotate), change=False)
