"""Acquires a mount's exclusive leases, and returns them once the service has all changes (docs/concepts/leases.md).

The *local state* is the mount's copy of the leased metadata (local_state.py). When the mount *hands over* an inode, it drops
the inode from that state, and the service answers requests about it again. Two things must happen first:

- The service must have the inode's changes, or it would return stale data. So reads wait until the service has answered the
  journal up to the version `gate`. Reads that cannot involve a removed inode or the trash wait only for `live_gate`, which
  removals do not advance. Otherwise `rm -r` would have to send its unfinished run in each directory.
- The service must know whether the file is open here. Otherwise it would delete the data of a removed file.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Collection, Iterable
from enum import Enum, auto
from functools import partial
from typing import Any, Final

from keelfs.base.clock import Alarm
from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.client.attr import Attr, version_of
from keelfs.client.cache.staleness import Overtakes
from keelfs.client.lease.demand import Demand
from keelfs.client.lease.journal import Journal
from keelfs.client.lease.link import SessionLink
from keelfs.client.lease.local_state import LocalState
from keelfs.client.lease.partial_directories import RESOLVED_MAX
from keelfs.client.lease.rotation import Rotation
from keelfs.client.lease.tree_removal import TreeRemoval
from keelfs.core import footprint
from keelfs.core.cluster import formats
from keelfs.core.declaration import Does
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.operations import changes_that
from keelfs.protocol.wire import RELEASED_MAX
from keelfs.protos import meta_pb2 as pb
from keelfs.protos import recalls

_Answer = asyncio.Future[pb.Response]
#: A lease is returned after one to two such periods without a change, so that other mounts need not recall it.
IDLE_S: Final = 5.0
# The number of directories returned per frame, and roughly the number of inodes dropped per iteration of the event loop.
_RETURN_STEP: Final = 1024
_LISTED_TRASH_MAX: Final = 1024
#: The minimum number of entries to prefetch in a lease rotation. Loads normally begin with one entry and then double, which
#: would use up the *quantum*, this mount's short turn with the lease (rotation.py).
_ROTATION_LOAD_MIN: Final = 48

_MOVING: Final = changes_that(Does.MOVE_DIRECTORY)

_log = get_logger(__name__)


class _Purpose(Enum):
    """Why a lease is requested."""

    REMOVAL = auto()
    OTHER_CHANGE = auto()
    AHEAD = auto()  # for removals that are likely to follow (tree_removal.py)


class HeldDirectories:
    """The leases of one mount."""

    def __init__(self, link: SessionLink) -> None:
        self.state = LocalState(self._freed)
        self.journal = Journal(link, self._applied, self.return_all)
        self.demand = Demand(time.monotonic)
        self.rotation = Rotation(link)
        self.tree_removal = TreeRemoval(self.state, time.monotonic)
        self.acquiring: dict[int, asyncio.Task[None]] = {}  # by directory
        self.gate = 0  # the last change of the journal that may concern an inode which has left the state
        self.live_gate = 0  # like `gate`, but ignores inodes that left because they were removed
        self.removals: OrderedDict[int, int] = OrderedDict()  # the version of each unanswered removal, by inode
        self._listed_trash: set[int] = set()  # directories of the trash that were listed since the last removal
        self._trash_gate = 0  # the last change of the journal that may add an entry to the trash
        # The directories in `acquiring` in which the service has changed an entry since the request.
        self._invalidated: set[int] = set()
        # Marks inodes that leave the state, so that answers in flight can be recognized as stale.
        self.departures: Overtakes[int] = Overtakes()
        # Marks inodes whose watches end, so that leases in flight can be recognized as stale.
        self._unwatched: Overtakes[int] = Overtakes()
        self.may_spill = False  # whether a pack's data may go into the metadata if its upload fails
        self.is_ending = False  # the mount is about to end, so it returns the leases that still arrive
        self._link = link
        self._idle_check = Alarm(self._return_idle)
        self._stream: object | None = object()  # identifies the current stream; leases and recalls end with it
        self._remote: dict[_Answer, list[int]] = {}  # changes that the service is deciding, and the inodes that they name
        self._renewals: set[_Answer] = set()  # unanswered renewals of quota reservations
        # For each request for a lease or for entries that is in flight: the inodes whose records in the answer may be stale. A
        # change in `_remote` adds its inodes here when it finishes.
        self._touched: dict[object, set[int]] = {}
        # This listener must run before those of the caches, which may ask for the inode again and must not get it from the
        # local state.
        link.events.notification.subscribe(self._return_unwatched)

    # --- acquiring ---

    def acquire_if_worthwhile(self, ino: int, *, saves_lease: bool, is_removal: bool) -> None:
        """Count a change in a directory without a lease (see Demand.count), and request the lease if that is worthwhile.

        The directory is then in `acquiring` until the service has answered.
        """
        if ino == self.rotation.directory:  # a quantum is too short to load entries that no change needs
            entries_max, is_partial = 0, True
        else:
            # Work that has earned the lease on a directory is likely to go on below it.
            is_expected = saves_lease or ino in self.state.subdirectories or (is_removal and self.tree_removal.is_under_way)
            if not (entries_max := self.demand.count(ino, is_expected=is_expected, is_removal=is_removal)):
                return
            is_partial = entries_max > footprint.WHOLE_ENTRIES_MAX
        self._request(ino, entries_max, is_partial, _Purpose.REMOVAL if is_removal else _Purpose.OTHER_CHANGE)

    def _request(self, ino: int, entries_max: int, is_partial: bool, purpose: _Purpose) -> None:
        self._touched[ino] = set()
        self.acquiring[ino] = asyncio.ensure_future(self._acquire(ino, entries_max, is_partial, purpose))

    def _request_ahead(self, directories: dict[int, int]) -> None:
        for ino, entries_max in directories.items():
            if ino not in self.acquiring and ino != self.rotation.directory and not self.demand.is_contended(ino):
                self._request(ino, entries_max, False, _Purpose.AHEAD)

    async def _acquire(self, ino: int, entries_max: int, is_partial: bool, purpose: _Purpose) -> None:
        try:
            if is_partial and not entries_max and not await self.rotation.await_quantum():  # only a rotation asks for that
                return
            # The lease brings the service's records, which must include this mount's changes under earlier leases. `live_gate`
            # is enough, because the service refuses a directory that this mount has removed.
            reached = self.journal.reached(self.live_gate)
            if reached is not None:
                await reached
            request = pb.Request(acquire_lease=pb.AcquireLease(ino=ino, entries_max=entries_max, partial=is_partial))
            tick = self._unwatched.tick
            response = await self._link.sender.send(request, change=False)
            self._take(response.lease, self._touched[ino], tick)
            if purpose is not _Purpose.OTHER_CHANGE:
                self._request_ahead(self.tree_removal.after_lease(ino, is_awaited=purpose is _Purpose.REMOVAL))
        except FsError as error:
            _log.debug("no lease", directory=ino, why=str(error))
        finally:
            del self.acquiring[ino], self._touched[ino]
            self._invalidated.discard(ino)

    async def fetch(self, kind: str, message: Any, named: list[int]) -> None:
        """Fetch a directory entry or the quota headroom that a local change still needs.

        If the service refuses, hand over the inodes in `named`, so that the retried change goes to the service.
        """
        state = self.state
        try:
            if unknown := state.partial.unknown(state.store, footprint.names(kind, message)):
                await self._load(*unknown[0])
            elif owners := state.unreserved(kind, message):
                await self._reserve(owners)
        except FsError as error:
            _log.debug("the service decides a change", change=kind, why=str(error))
            self.hand_over(named)

    async def _load(self, ino: int, name: bytes) -> None:
        """Load the entry `name` of a directory that is only partly in the local state (partial_directories.py).

        Programs such as `rm` go through a directory in order, so the following entries are prefetched. Their number grows as
        long as changes use them.
        """
        partials = self.state.partial
        rest = partials.unloaded[ino]
        resolved = partials.resolved
        key = object()
        following = max(2 * rest.used - 1, _ROTATION_LOAD_MIN if ino == self.rotation.directory else 0)
        load = pb.LoadEntries(ino=ino, name=name, entries_max=following, list_after=rest.list_after)
        rest.used = 0
        touched = self._touched.setdefault(key, set())
        try:
            send = partial(self._link.sender.send, pb.Request(load_entries=load), change=False)
            # Waiting for `live_gate` is enough. The service may still list names that were removed locally. But these names are
            # *resolved*, which means that the local state is authoritative for them, so `load_entries` ignores them.
            lease = (await self.journal.after(self.live_gate, send)).lease
        finally:
            del self._touched[key]
        # If the resolved names were forgotten meanwhile, the answer could bring back an entry that was removed locally. Discard
        # it.
        if self.state.partial.resolved is not resolved:
            return  # the caller asks again
        added = self.state.load_entries(lease)
        resolved.add((ino, name))
        rest.used += bool(added)
        # A concurrent load may have added this page of names already. The cookie must not move backward.
        if rest.list_after == load.list_after:
            partials.add_to_filter(ino, lease.names)
            rest.list_after = lease.list_after if lease.HasField("list_after") else None
        # The loaded records may predate changes that this mount has sent to the service, so drop the files that those changes
        # involve.
        self.hand_over(added.intersection(touched.union(*self._remote.values())) - self.state.directories.keys())
        self.trim()

    async def _reserve(self, owners: set[int]) -> None:
        # Capture the set before waiting. If the last lease ends meanwhile, the reservation ends too, and the answer must update
        # only the discarded set.
        reserved = self.state.owners
        assert reserved is not None
        request = pb.Request(reserve_headroom=pb.ReserveHeadroom(owners=owners))
        await self._link.sender.send(request, change=False)
        reserved.update(owners)

    def follow(self, answer: _Answer, kind: str, named: list[int]) -> None:
        """Track a change that the service decides. Its answer may grant a lease, or make a lease outdated."""
        self._remote[answer] = named
        answer.add_done_callback(partial(self._on_remote_answer, kind, answer.get_loop().time(), self._unwatched.tick))

    def _on_remote_answer(self, kind: str, sent_s: float, tick: int, answer: _Answer) -> None:
        named = self._remote.pop(answer)
        if not answer.cancelled() and answer.exception() is None:
            response = answer.result()
            if response.parent_attr:
                self.rotation.count_remote_change(named[0], sent_s)
            if kind == "mkdir" and response.HasField("lease"):
                self._take(response.lease, set(), tick)
            elif kind in _MOVING:
                # Without a lease on the parent, only the answer shows which inodes were moved or removed. If they are
                # leased, their local records are stale now.
                moved = [Attr(raw).ino for raw in (response.attr, response.other_attr) if raw]
                self.hand_over(moved)
                named = named + moved
        # A lease or load in flight may have been read before this change. The change has just left `_remote`, so without this
        # record the stale copies would be accepted.
        for touched in self._touched.values():
            touched.update(named)

    def _take(self, lease: pb.Lease, touched: set[int], tick: int) -> None:
        """Load a granted lease into the local state, or return it if it cannot be used.

        `touched` has the inodes that this mount may have changed at the service since it requested the lease. `tick` is the
        value of `_unwatched.tick` at that request, which shows whether the directory's watch has ended since.
        """
        # A lease ends with the stream on which it was granted.
        if self._stream is None:
            return
        # The records may lack any change that overlapped with the request, including changes that are still unanswered. And if
        # the directory's watch has ended, the records would fill caches that nothing invalidates (invariant L11).
        touched = touched.union(*self._remote.values())
        is_outdated = lease.ino in touched or self._unwatched.hit(lease.ino, tick)
        if lease.in_trash:
            # The service adds and evicts entries of the trash even under a lease (invariant L1). It may have done so since the
            # request, or be about to, for a removal that is still in the journal.
            is_outdated |= lease.ino in self._invalidated or self.journal.reached(self._trash_gate) is not None
        # Local changes must not be made until a failed journal has been replayed.
        if is_outdated or self.is_ending or self.journal.has_failed or not formats.NUMBERED <= lease.format <= formats.NEWEST:
            self._give_back(lease.ino)
            return
        settings = self._link.attachment.settings
        self.may_spill = bool(settings.encryption) or settings.inline_bytes > 0
        # If spills are allowed, the inline limit must be at least 1, because the core refuses spills under a limit of 0.
        self.state.load(lease, settings.inline_bytes or int(self.may_spill), acl=settings.acl)
        # An earlier worker's changes may have higher numbers than any that was logged.
        self.state.advance(max(self.journal.last, self.journal.early.confirmed))
        self._idle_check.set(IDLE_S)
        if self.state.inode(lease.ino).flags & TRASH:
            self.note_trash_listing(lease.ino)
        # The directory's own record is current, but the records of touched files might not be.
        self.hand_over(touched - self.state.directories.keys())
        self.trim()

    # --- returning ---

    def notified(self, notification: pb.Notification) -> None:
        """Track contention, and handle recalls. Call this after delivering the answers of the same frame."""
        changed = notification.inval_entry.parent or notification.inval_inode.ino or notification.watch_ended.ino
        if changed := changed or notification.busy_directory.ino:
            if notification.HasField("inval_entry") or self.demand.has_changed(changed):
                self.demand.changed_elsewhere(changed)
            self.rotation.changed_elsewhere(changed, overlaps=bool(self._remote) and not notification.busy_directory.is_earlier)
        elif notification.HasField("recall"):
            # Let the answers' callbacks run first. The same frame may grant the lease, and a recall that ran before the
            # lease was loaded would be ignored.
            asyncio.get_running_loop().call_soon(self.recall, recalls.target_of(notification.recall))

    def _return_unwatched(self, notification: pb.Notification) -> None:
        """Hand over an inode whose watch has ended, or a directory of the trash that the service has changed.

        Otherwise the local state would refill the mount's caches. Cached entries outlast the lease, and without a watch nothing
        would invalidate them (invariant L11).
        """
        if ino := notification.watch_ended.ino:
            self.hand_over((ino,))
            self._unwatched.mark(ino)
        elif (ino := notification.inval_entry.parent) in self.state.in_trash:
            self.hand_over((ino,))
        elif ino in self.acquiring:
            self._invalidated.add(ino)

    def recall(self, target: int) -> None:
        """Answer a recall, once the journal has been written back.

        `target` is the directory to return, recalls.EVERYTHING to return all leases, or recalls.REPORT to return none. A
        directory that is not in the local state needs no reply, because it is being returned already.
        """
        if target == recalls.EVERYTHING:
            self._forget_all()
        if target in (recalls.REPORT, recalls.EVERYTHING):
            self._give_back(target)
        else:
            # Recalls are routine in a rotation, so they are no reason to back off.
            if target != self.rotation.directory:
                self.demand.recalled(target)
            self.hand_over((target,))
        # Speed up the journal, because the reply waits for it. If the slow upload of a pack delayed the reply for a lease
        # period, the leader would revoke the lease.
        self.journal.hurry()

    def hand_over(self, inodes: Iterable[int]) -> None:
        """Drop these inodes from the local state, and return the leases of the directories among them.

        The service answers for them from now on. Inodes that are not in the local state are ignored.
        """
        state = self.state
        for ino in inodes:
            if ino in state.directories:
                self._on_dropped(state.drop(ino), (ino,))
                self._give_back(ino)
            elif ino in state.inodes:
                self._on_dropped(state.drop(ino), ())

    def removed(self, ino: int) -> None:
        """Drop an inode and its lease, when the change that removes its last name is about to enter the journal."""
        if ino not in self.state.in_trash:
            self._trash_gate = self.state.version
            # The removal may add an entry to the trash. The service invalidates cached listings only once it has the change, so
            # until then they would lack the entry.
            self._invalidate_trash()
        self.state.drop(ino)
        self.departures.mark(ino)
        # Until the service has the removal, it would answer as if the inode still existed. The removal is not in the journal
        # yet, so `journal.last` would be too low.
        self.gate = self.state.version
        while self.removals and self.journal.has_answers(next(iter(self.removals.values()))):
            self.removals.popitem(last=False)
        self.removals[ino] = self.gate
        # The service might not know that the file is open, and would free its data. This frame arrives ahead of the removal.
        if self._link.session.is_open(ino):
            self._link.sender.send_frame(pb.ClientFrame(opened=[ino]))

    def note_trash_listing(self, ino: int) -> None:
        """Remember that a directory of the trash was listed. The next removal may add an entry to it."""
        if len(self._listed_trash) >= _LISTED_TRASH_MAX:
            self._invalidate_trash()
        self._listed_trash.add(ino)

    def _invalidate_trash(self) -> None:
        while self._listed_trash:
            listed = self._listed_trash.pop()
            self._link.events.notification.emit(pb.Notification(watch_ended=pb.WatchEnded(ino=listed, entries=True)))

    def return_all(self) -> None:
        """Return every directory, without relying on the records in the local state."""
        directories = list(self.state.directories)
        self._forget_all()
        for start in range(0, len(directories), _RETURN_STEP):
            self._give_back(*directories[start : start + _RETURN_STEP])

    def _return_idle(self) -> None:
        """Return the directories that have been idle for a period, and then begin the next period."""
        state = self.state
        if state.idle and len(state.idle) == len(state.directories):
            self.return_all()  # much cheaper than dropping each inode
        directories: list[int] = []
        inodes: list[int] = []
        while state.idle and len(inodes) < _RETURN_STEP:
            directories.append(state.idle.pop())
            inodes += state.drop(directories[-1])
        if directories:
            self._on_dropped(inodes, directories)
            self._give_back(*directories)
            # Continue in a later iteration of the event loop, so that a large state does not stall requests.
            self._idle_check.set(0)
        elif state.directories:
            state.idle.update(state.directories)
            self._idle_check.set(IDLE_S)

    def trim(self) -> None:
        """Return the least recently changed directories, or the oldest files of large ones, until the state fits."""
        state = self.state
        while state.is_full and state.directories:
            ino = next(iter(state.directories))
            if (dropped := state.shed(ino)) is None:
                self.hand_over((ino,))
            else:
                self._on_dropped(dropped, ())
        if len(state.partial.resolved) > RESOLVED_MAX:
            state.partial.forget_resolved()
            # The service answers for the forgotten names again, so it must first have the local changes to them.
            self.gate = self.live_gate = self.journal.last

    def reset(self, *, connected: bool) -> None:
        """Drop all leases when a stream ends or begins.

        The mount cannot know whether the leader has revoked them meanwhile. It sends no returns here, because the service
        recalls everything on the new stream.
        """
        self._stream = object() if connected else None
        self._idle_check.cancel()
        self.rotation.stop()
        self.state.clear()
        # The journal outlives the stream. Reads must wait for it, or they would miss this mount's own changes.
        self.gate = self.live_gate = self.journal.last

    def _forget_all(self) -> None:
        inodes, directories = list(self.state.inodes), list(self.state.directories)
        self.state.clear()
        self._on_dropped(inodes, directories)

    def _on_dropped(self, inodes: Collection[int], directories: Collection[int]) -> None:
        """Invalidate inodes that have left the local state, and report to the service which of them are open."""
        # Reads of these inodes go to the service now. Without the gates, they could overtake the inodes' changes.
        self.gate = self.live_gate = self.journal.last
        for ino in inodes:
            self.departures.mark(ino)
        # The service has not seen the opens under the lease. It would free an open file as soon as another mount removed it.
        opened = list(filter(self._link.session.is_open, inodes))
        for start in range(0, len(opened), RELEASED_MAX):
            self._link.sender.send_frame(pb.ClientFrame(opened=opened[start : start + RELEASED_MAX]))
        for ino in (*directories, *opened):  # an answer in flight may have older attributes, and must not be cached
            self.invalidate(ino)

    def invalidate(self, ino: int) -> None:
        """Drop an inode from the caches, and keep answers that are in flight from being cached."""
        self._link.events.notification.emit(pb.Notification(inval_inode=pb.InvalInode(ino=ino)))

    def report_after(self, renewal: _Answer) -> None:
        """Delay the reply to a recall of everything until this renewal of a quota reservation is answered.

        The reply may end a new leader's grace period, after which other mounts could take the quota.
        """
        self._renewals.add(renewal)
        renewal.add_done_callback(self._renewals.discard)

    def _give_back(self, *targets: int) -> None:
        """Send the return of directories, or the reply to REPORT or EVERYTHING, once all changes so far are answered.

        An earlier reply would let other mounts see the directories without changes that programs here have completed.
        """
        stream = self._stream

        def send_return() -> None:
            if recalls.EVERYTHING in targets and self._renewals:
                next(iter(self._renewals)).add_done_callback(lambda _: send_return())
            elif stream is self._stream:
                # The reply is valid only on its own stream. On a later stream, it could return a lease that was granted again.
                self._link.sender.send_frame(recalls.reply(targets))

        self.journal.when_answered(self.journal.last, send_return)

    # --- answers to the journal ---

    def _freed(self, number: int) -> None:
        if self.journal.packer is not None:
            self.journal.packer.freed(number)

    def _applied(self, request: pb.Request, response: pb.Response) -> None:
        attr = Attr(response.attr)
        self.state.advance(version_of(attr))
        # Both the local create and the service's answer have counted an open handle in the session. Drop one, or the file would
        # never be released.
        if request.HasField("create"):
            self._link.sender.release(attr.ino)
