"""Notices that another cluster or volume has adopted a volume's objects, and refuses changes of the volume from then on.

Rules
 - The leader reads the ownership records of each volume that has a session. A foreign record goes into the volume's settings
   (`store_lost`), so the next leader knows it too. An adoption removes the setting, as does a record that names the volume.
 - A store that does not answer, or has no record, changes nothing, but is evidence for the cluster's health. For that, stores
   without sessions are read too, less often. If a mount reports errors, the leader also tries to write, until that works.
 - The servers may lack the store's keys, so mounts read the record too. A mount's report bars only its own session.
 - Changes that a mount has made under a lease are accepted, because its programs have seen them succeed. Leases are recalled.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import json
from collections.abc import Iterator
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.core import entry as ops
from keelfs.core import keys, numbers, reads
from keelfs.core.cluster import moves, succession
from keelfs.core.declaration import Despite
from keelfs.core.entry import Item, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import Volume
from keelfs.metaserver.buckets import Buckets
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.sessions import LiveSession, Sessions
from keelfs.metaserver.settings import store_lost
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from keelfs.raft.errors import ReplicationError

#: docs/internals/objects.md promises 15 s. Each check is a request that an idle volume pays for.
INTERVAL_S: Final = 10.0
_IDLE_ROUNDS: Final = 6
_NO_ANSWER: Final = "it does not answer"
_WRITE_HANGS: Final = "it does not answer a write"
_FULL: Final = "it is full"
_ID_MAX: Final = 64

_log = get_logger(__name__)


def lost_text(volume: str, owner: str) -> str:
    return (
        f"volume {volume!r} accepts no writes: its store belongs to {owner}. Mount that one, or take the store back with "
        "`keelfs volume claim`"
    )


def _store_of(volume: Volume) -> str:
    try:
        return str(json.loads(volume.settings_json)["store"])
    except (ValueError, LookupError, TypeError):  # fsck reports damaged settings
        return ""


class _Failure(NamedTuple):
    """Since when no probe has succeeded, and why. `lacks_access`: a server without access to the store would fare the same."""

    since_s: float
    error: str
    lacks_access: bool = False


class StoreWatch:
    """Watches who owns the volumes' objects, during one leadership."""

    def __init__(self, resources: ServerResources) -> None:
        self._resources = resources
        self._txn = resources.store
        self._lost: dict[int, str] = {}  # why, by volume
        self._reported: dict[int, tuple[int, str]] = {}  # the volume and why, by session
        self._confirmed: set[int] = set()  # volumes whose own record the last look has found
        self._answered_s: dict[str, float] = {}  # by store
        self._ever_read: set[int] = set()
        self._failing: dict[int, _Failure] = {}  # by volume
        self._suspected: set[int] = set()  # volumes whose mounts report errors of the store
        self._write_tests: dict[str, int] = {}  # by store, the one volume whose probes write

    @property
    def handlers(self) -> Handlers:
        return {ops.SetVolume: self._on_volume_set}

    @property
    def has_lost(self) -> bool:
        return bool(self._lost)

    def why_barred(self, volume: int, session: int = 0) -> str:
        """Why the session may not change the volume; empty if it may."""
        return self._lost.get(volume) or (self._reported[session][1] if session in self._reported else "")

    def refusal(self, item: Item, volume: int) -> str:
        """Why the operation must not be logged; empty if it may."""
        if not (self._lost or self._reported) or item.at_ns:
            return ""
        is_allowed = item.op.declared.despite & (Despite.FENCE | Despite.LOST_STORE)
        return "" if is_allowed else self.why_barred(volume, item.session)

    def unconfirmed_reports(self) -> Iterator[str]:
        """One report for each volume about which the leader knows nothing itself."""
        by_volume = dict(self._reported.values())
        return (why for volume, why in by_volume.items() if volume not in self._lost and volume not in self._confirmed)

    def evidence(self, volume: Volume) -> admin_pb2.StoreEvidence:
        """What the probes of a volume's store have shown; empty if the last one has succeeded."""
        if volume.id not in self._failing:
            return admin_pb2.StoreEvidence()
        since_s, error, lacks_access = self._failing[volume.id]
        if error == _NO_ANSWER:  # the probe may only be waiting behind those of thousands of other volumes
            since_s = max(since_s, self._answered_s.get(_store_of(volume), since_s))
        failing_s = self._resources.clock() - since_s
        return admin_pb2.StoreEvidence(
            error=error,
            failing_s=failing_s,
            worked_before=volume.id in self._ever_read,
            is_full=error == _FULL,
            lacks_access=lacks_access,
        )

    def report(self, session: LiveSession, record: pb.StoreOwner) -> None:
        """Record that a mount has found this foreign ownership record. An empty record withdraws its report."""
        owner = self._stranger(record, session.volume) if record.cluster else ""
        if not owner:
            self.drop_session(session.id)
            return
        text = lost_text(reads.volume(self._txn, session.volume).name, owner)
        why = f"reported by session {session.id}, whose writes are refused: {text}"
        if not session.has_reported_store:
            _log.error("a mount reports that its store was adopted by another owner", identity=session.identity, why=why)
        session.has_reported_store = True
        self._reported[session.id] = session.volume, why

    def drop_session(self, session: int) -> None:
        self._reported.pop(session, None)

    def load(self) -> None:
        with contextlib.suppress(CorruptState):
            for volume in reads.volumes(self._txn):
                self._follow(volume)

    async def run(self, buckets: Buckets, sessions: Sessions, writes: Writes) -> None:
        """Check the stores' owners regularly. Each volume has its own task, so that none waits for another's store."""
        looking: dict[int, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            for turn in itertools.count():
                await asyncio.sleep(INTERVAL_S)
                looking = {number: task for number, task in looking.items() if not task.done()}
                used = {*self._lost, *(one.volume for one in sessions)}
                now_s = self._resources.clock()
                self._suspected = {session.volume for session in sessions if session.reports.recent(now_s).store_errors}
                self._write_tests = {store: number for store, number in self._write_tests.items() if self._still_fails(number)}
                idle = set() if turn % _IDLE_ROUNDS else {*await self._one_per_idle_store(used), *self._failing}
                for number in {*used, *idle, *(self._failing.keys() & self._ever_read)} - looking.keys():
                    looking[number] = group.create_task(self._look(buckets, writes, number))
                    await asyncio.sleep(0)

    def _still_fails(self, number: int) -> bool:
        """Whether the volume fails and is still live. A probe that hangs would not notice that it was destroyed or moved."""
        try:
            return number in self._failing and reads.volume(self._txn, number).is_live
        except (FsError, CorruptState):
            return False

    async def _one_per_idle_store(self, used: set[int]) -> set[int]:
        by_store: dict[str, int] = {}
        with contextlib.suppress(CorruptState):
            async for volume in paced(list(reads.volumes(self._txn))):
                if volume.is_live and (store := _store_of(volume)) and (store not in by_store or volume.id in used):
                    by_store[store] = volume.id
        return set(by_store.values()) - used

    async def _probe(self, buckets: Buckets, volume: Volume) -> list[pb.StoreOwner | None]:
        """Read a volume's ownership records, and note how that went. Raises FsError."""
        cluster = moves.owner_id(self._txn, volume.id, self._resources.cluster_id())
        objects = buckets.of_volume(volume.name, volume.settings_json, cluster)
        since_s = self._failing.setdefault(volume.id, _Failure(self._resources.clock(), _NO_ANSWER)).since_s
        store = _store_of(volume)
        try:
            if not (records := await objects.owners()):
                why = "the volume's ownership record has disappeared from it"
                if volume.id not in self._ever_read:
                    why = "it has no credentials for it, or finds no ownership record there"
                self._failing[volume.id] = _Failure(since_s, why, lacks_access=True)
                return records
            if volume.id not in self._ever_read:  # an earlier lack of access would hide a write that hangs
                self._failing[volume.id] = _Failure(since_s := self._resources.clock(), _NO_ANSWER)
            self._ever_read.add(volume.id)
            self._answered_s[store] = self._resources.clock()
            if volume.id in self._suspected:
                self._write_tests.setdefault(store, volume.id)
            # A write that fails must not hide a foreign record.
            writing = self._write_tests.get(store) == volume.id and not any(records)
            if writing and self._failing[volume.id].error == _NO_ANSWER:  # answers to other volumes' reads do not excuse it
                self._failing[volume.id] = _Failure(self._resources.clock(), _WRITE_HANGS)
            if await objects.lacks_space(writing=writing):
                self._failing[volume.id] = _Failure(since_s, _FULL)
            else:
                del self._failing[volume.id]
        except FsError as error:
            self._failing[volume.id] = _Failure(since_s, error.detail, lacks_access=error.errno != errno.EAGAIN)
            raise
        return records

    async def _look(self, buckets: Buckets, writes: Writes, number: int) -> None:
        """Look again after each change, because a change of ownership may have crossed it."""
        try:
            while (volume := reads.volume(self._txn, number)).is_live:
                found = await self._probe(buckets, volume)
                (self._confirmed.add if found else self._confirmed.discard)(number)
                owner = next(filter(None, (self._stranger(one, number) for one in found if one is not None)), "")
                if not found or owner == store_lost(reads.volume(self._txn, number).settings_json):
                    return
                if (await writes.call(ops.SetVolume(number, json.dumps({"store_lost": owner})))).errno:
                    return
            self._failing.pop(number, None)
        except (FsError, CorruptState, ReplicationError):
            self._confirmed.discard(number)
            if self._txn.get(keys.volume(number)) is None:
                self._lost.pop(number, None)
                self._failing.pop(number, None)
                self._ever_read.discard(number)

    def _stranger(self, record: pb.StoreOwner, volume: int) -> str:
        """The owner in a foreign record, for messages. Empty if it is the source that this cluster has replaced, and
        the record is from before that: `keelfs mirror promote` has not adopted the objects yet."""
        turn = succession.predecessor(self._txn)
        is_promoted = turn is not None and turn.own == self._resources.cluster_id()
        is_former = is_promoted and turn is not None and moves.owner_id(self._txn, volume, turn.cluster) == record.cluster
        if is_former and record.next_slice < numbers.counter(self._txn, keys.NEXT_SLICE):
            return ""
        return f"volume {record.name[:_ID_MAX]!r} of cluster {record.cluster[:_ID_MAX]!r}"

    def _on_volume_set(self, item: Item, _: Result) -> None:
        assert isinstance(item.op, ops.SetVolume)
        self.reload(item.op.volume)

    def reload(self, volume: int) -> None:
        with contextlib.suppress(FsError, CorruptState):
            self._follow(reads.volume(self._txn, volume))

    def _follow(self, volume: Volume) -> None:
        if owner := store_lost(volume.settings_json):
            self._lost[volume.id] = lost_text(volume.name, owner)
            _log.error("a volume's store was adopted by another owner", why=self._lost[volume.id])
        elif self._lost.pop(volume.id, None):
            _log.info("a volume owns its store again, and accepts writes", volume=volume.name)
