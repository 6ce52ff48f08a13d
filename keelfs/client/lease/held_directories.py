"""The exclusive leases of a mount: takes them, and returns them when the service has all changes (docs/concepts/leases.md).

When an inode leaves the local state, the service answers for it again. Two things must happen first:
 - The service must have the inode's changes. So reads wait until the journal has reached `gate`. Those that cannot meet
   a removed inode or the trash wait only for `live_gate`, so that `rm -r` does not end a run in each directory.
 - The service must know whether the file is open here. Otherwise it would delete the data of a removed file.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable
from functools import partial
from typing import Any, Final

from keelfs.base.clock import Alarm
from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.client.attr import Attr, version_of
from keelfs.client.cache.staleness import Overtakes
from keelfs.client.lease.demand import REMOVALS, Demand
from keelfs.client.lease.journal import Journal
from keelfs.client.lease.link import SessionLink
from keelfs.client.lease.local_state import LocalState
from keelfs.client.lease.partial_directories import RESOLVED_MAX
from keelfs.client.lease.rotation import Rotation
from keelfs.core import footprint
from keelfs.core.cluster import formats
from keelfs.core.declaration import Does
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.operations import changes_that
from keelfs.protocol.wire import RELEASED_MAX
from keelfs.protos import meta_pb2 as pb
from keelfs.protos import recalls

_Answer = asyncio.Future[pb.Response]
#: A lease is returned after one to two such periods without a change. If the mount died with it, others would have to wait.
IDLE_S: Final = 5.0
_RETURN_STEP: Final = 1024  # the directories in one frame, and about the inodes dropped in one turn of the event loop
_LISTED_TRASH_MAX: Final = 1024
#: Loads normally begin with one entry and then double. In a rotation, that would use up the quantum.
_ROTATION_LOAD_MIN: Final = 48

_MOVING: Final = changes_that(Does.MOVE_DIRECTORY)

_log = get_logger(__name__)


class HeldDirectories:
    """The leases of one mount."""

    def __init__(self, link: SessionLink) -> None:
        self.state = LocalState()
        self.journal = Journal(link, self._applied, self.return_all)
        self.demand = Demand(time.monotonic)
        self.rotation = Rotation(link)
        self.acquiring: dict[int, asyncio.Task[None]] = {}  # by directory
        self.gate = 0  # the last change of the journal that may concern an inode which has left the state
        self.live_gate = 0  # the same, without the inodes that have left because they were removed
        self._listed_trash: set[int] = set()  # directories of the trash that were listed since the last removal
        self._trash_gate = 0  # the last change of the journal that may add an entry to the trash
        self._invalidated: set[int] = set()  # those of `acquiring` in which the service has changed an entry meanwhile
        self.departures: Overtakes[int] = Overtakes()  # inodes that have left the state, for requests under way
        self._unwatched: Overtakes[int] = Overtakes()  # inodes whose watches have ended, for leases under way
        self.may_spill = False  # whether the service takes the data of a pack that cannot be stored
        self._link = link
        self._idle_check = Alarm(self._return_idle)
        self._stream: object | None = object()  # stands for the current stream; leases and recalls end with it
        self._remote: dict[_Answer, list[int]] = {}  # changes that the service is deciding, and the inodes that they name
        self._renewals: set[_Answer] = set()  # of quota reservations, while they are unanswered
        self._touched: dict[object, set[int]] = {}  # for each lease or load on its way: what such changes have named meanwhile
        link.events.notification.subscribe(self._return_unwatched)  # before the caches, which may ask for inodes again

    # --- taking ---

    def acquire_if_worthwhile(self, ino: int, *, saves_lease: bool, is_removal: bool) -> None:
        """Count a change in a directory that is not here, as Demand.count does, and ask for the directory if it is worth that.
        It is in `acquiring` then, until the service has answered."""
        if ino == self.rotation.directory:  # a quantum is too short to load entries that no change needs
            entries_max, is_partial = 0, True
        else:
            entries_max = self.demand.count(ino, saves_lease=saves_lease, is_removal=is_removal)
            is_partial = entries_max > footprint.WHOLE_ENTRIES_MAX
        if entries_max or ino == self.rotation.directory:
            self._touched[ino] = set()
            self.acquiring[ino] = asyncio.ensure_future(self._acquire(ino, entries_max, is_partial))

    async def _acquire(self, ino: int, entries_max: int, is_partial: bool) -> None:
        try:
            if not entries_max and not await self.rotation.await_quantum():  # only a rotation asks for no entries
                return
            reached = self.journal.reached(self.live_gate)  # the service refuses a directory that this mount has removed
            if reached is not None:
                await reached
            request = pb.Request(acquire_lease=pb.AcquireLease(ino=ino, entries_max=entries_max, partial=is_partial))
            tick = self._unwatched.tick
            self._take((await self._link.sender.send(request, change=False)).lease, self._touched[ino], tick)
        except FsError as error:
            _log.debug("no lease", directory=ino, why=str(error))
        finally:
            del self.acquiring[ino], self._touched[ino]
            self._invalidated.discard(ino)

    async def fetch(self, kind: str, message: Any, named: list[int]) -> None:
        """Ask for what the state lacks for a change of these inodes. If the service refuses, hand them over."""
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
        """Get a name of a partial directory. Programs such as `rm` go through a directory in order, so the load brings the
        next entries too: more of them while changes use them."""
        known = self.state.partial
        rest, resolved, key = known.rests[ino], known.resolved, object()
        following = max(2 * rest.used - 1, _ROTATION_LOAD_MIN if ino == self.rotation.directory else 0)
        asked = pb.LoadEntries(ino=ino, name=name, entries_max=following, list_after=rest.list_after)
        rest.used, touched = 0, self._touched.setdefault(key, set())
        try:
            send = partial(self._link.sender.send, pb.Request(load_entries=asked), change=False)
            lease = (await self.journal.after(self.live_gate, send)).lease  # removed names are resolved
        finally:
            del self._touched[key]
        if self.state.partial.resolved is not resolved:
            return  # the caller asks again
        added = self.state.load_entries(lease)
        resolved.add((ino, name))
        rest.used += bool(added)
        if rest.list_after == asked.list_after:
            known.add_to_filter(ino, lease.names)
            rest.list_after = lease.list_after if lease.HasField("list_after") else None
        self.hand_over(added.intersection(touched.union(*self._remote.values())) - self.state.directories.keys())
        self.trim()

    async def _reserve(self, owners: set[int]) -> None:
        reserved = self.state.owners  # if the last lease ends meanwhile, the answer goes to a set that nobody uses
        assert reserved is not None
        request = pb.Request(reserve_headroom=pb.ReserveHeadroom(owners=owners))
        await self._link.sender.send(request, change=False)
        reserved.update(owners)

    def follow(self, answer: _Answer, kind: str, named: list[int]) -> None:
        """Follow a change that the service decides. Its answer may bring a lease, or make one outdated."""
        self._remote[answer] = named
        answer.add_done_callback(partial(self._decided, kind, answer.get_loop().time(), self._unwatched.tick))

    def _decided(self, kind: str, sent_s: float, tick: int, answer: _Answer) -> None:
        named = self._remote.pop(answer)
        if not answer.cancelled() and answer.exception() is None:
            response = answer.result()
            if response.parent_attr:
                self.rotation.count_remote_change(named[0], sent_s)
            if kind == "mkdir" and response.HasField("lease"):
                self._take(response.lease, set(), tick)
            elif kind in _MOVING:  # without the parent's lease, only the answer tells which inodes these were
                moved = [Attr(raw).ino for raw in (response.attr, response.other_attr) if raw]
                self.hand_over(moved)
                named = named + moved
                if kind in REMOVALS:
                    self.demand.removed(moved[0])
        for touched in self._touched.values():
            touched.update(named)

    def _take(self, lease: pb.Lease, touched: set[int], tick: int) -> None:
        """Load a granted lease, or give it back. `touched`: inodes that this mount may have changed since it asked for it."""
        if self._stream is None:
            return
        touched = touched.union(*self._remote.values())
        is_outdated = lease.ino in touched or self._unwatched.hit(lease.ino, tick)
        if lease.in_trash:
            is_outdated |= lease.ino in self._invalidated or self.journal.reached(self._trash_gate) is not None
        if is_outdated or self.journal.has_failed or not formats.OLDEST <= lease.format <= formats.NEWEST:
            self._give_back(lease.ino)
            return
        settings = self._link.attachment.settings
        self.may_spill = bool(settings.encryption) or settings.inline_bytes > 0
        self.state.load(lease, settings.inline_bytes or int(self.may_spill), acl=settings.acl)  # 0 would refuse spills
        self._idle_check.set(IDLE_S)
        if self.state.inode(lease.ino).flags & TRASH:
            self.note_trash_listing(lease.ino)
        self.hand_over(touched - self.state.directories.keys())
        self.trim()

    # --- returning ---

    def notified(self, notification: pb.Notification) -> None:
        """Call this after delivering the answers of the same frame."""
        changed = notification.inval_entry.parent or notification.inval_inode.ino or notification.watch_ended.ino
        if changed:
            if notification.HasField("inval_entry") or self.demand.has_changed(changed):
                self.demand.changed_elsewhere(changed)
            self.rotation.changed_elsewhere(changed, overlaps=bool(self._remote))
        elif notification.HasField("recall"):  # after the answers' callbacks, which may take the lease
            asyncio.get_running_loop().call_soon(self.recall, recalls.target_of(notification.recall))

    def _return_unwatched(self, notification: pb.Notification) -> None:
        """Return an inode whose watch has ended. The local state would fill the caches again, and these outlast the lease.
        Also return a directory of the trash that the service has changed."""
        if ino := notification.watch_ended.ino:
            self.hand_over((ino,))
            self._unwatched.mark(ino)
        elif (ino := notification.inval_entry.parent) in self.state.in_trash:
            self.hand_over((ino,))
        elif ino in self.acquiring:
            self._invalidated.add(ino)

    def recall(self, what: int) -> None:
        """Answer the recall of a directory, a report, or everything. A directory that is not here is on its way back."""
        if what == recalls.EVERYTHING:
            self._forget_all()
        if what in (recalls.REPORT, recalls.EVERYTHING):
            self._give_back(what)
        else:
            if what != self.rotation.directory:
                self.demand.recalled(what)
            self.hand_over((what,))
        self.journal.hurry()

    def hand_over(self, inodes: Iterable[int]) -> None:
        """Let the service answer for these files and directories. Ignores those that are not here."""
        state = self.state
        for ino in inodes:
            if ino in state.directories:
                self._left(state.drop(ino), (ino,))
                self._give_back(ino)
            elif ino in state.inodes:
                self._left(state.drop(ino), ())

    def removed(self, ino: int) -> None:
        """Drop an inode and its lease, when the change that removes its last name is about to enter the journal."""
        if ino not in self.state.in_trash:
            self._trash_gate = self.state.version
            self._invalidate_trash()  # the service would do that only when it has the change
        self.state.drop(ino)
        self.demand.removed(ino)
        self.departures.mark(ino)
        self.gate = self.state.version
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
        for at in range(0, len(directories), _RETURN_STEP):
            self._give_back(*directories[at : at + _RETURN_STEP])

    def _return_idle(self) -> None:
        """Return the directories that have not changed for a period, and then begin the next period."""
        state = self.state
        if state.idle and len(state.idle) == len(state.directories):
            self.return_all()  # much cheaper than dropping each inode
        directories: list[int] = []
        inodes: list[int] = []
        while state.idle and len(inodes) < _RETURN_STEP:
            directories.append(state.idle.pop())
            inodes += state.drop(directories[-1])
        if directories:
            self._left(inodes, directories)
            self._give_back(*directories)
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
                self._left(dropped, ())
        if len(state.partial.resolved) > RESOLVED_MAX:
            state.partial.forget_resolved()
            self.gate = self.live_gate = self.journal.last

    def reset(self, *, connected: bool) -> None:
        """Drop all leases when a stream ends or begins. The service recalls everything on the new one."""
        self._stream = object() if connected else None
        self._idle_check.cancel()
        self.rotation.stop()
        self.state.clear()
        self.gate = self.live_gate = self.journal.last

    def _forget_all(self) -> None:
        inodes, directories = list(self.state.inodes), list(self.state.directories)
        self.state.clear()
        self._left(inodes, directories)

    def _left(self, inodes: Collection[int], directories: Collection[int]) -> None:
        """Invalidate inodes that have left the local state, and tell the service which of them are open."""
        self.gate = self.live_gate = self.journal.last
        for ino in inodes:
            self.departures.mark(ino)
        opened = list(filter(self._link.session.is_open, inodes))
        for at in range(0, len(opened), RELEASED_MAX):
            self._link.sender.send_frame(pb.ClientFrame(opened=opened[at : at + RELEASED_MAX]))
        for ino in (*directories, *opened):  # an answer under way may have older attributes, and must not be cached
            self.invalidate(ino)

    def invalidate(self, ino: int) -> None:
        """Make the caches ask for an inode again, and distrust the answers under way."""
        self._link.events.notification.emit(pb.Notification(inval_inode=pb.InvalInode(ino=ino)))

    def report_after(self, renewal: _Answer) -> None:
        """Answer a recall of everything only after this renewal of quota. That answer may end a new leader's grace period, and
        other mounts could then take the quota."""
        self._renewals.add(renewal)
        renewal.add_done_callback(self._renewals.discard)

    def _give_back(self, *what: int) -> None:
        """Return directories, a report or everything, once the service has all changes so far, and only on this stream."""
        stream = self._stream

        def send_return() -> None:
            if recalls.EVERYTHING in what and self._renewals:
                next(iter(self._renewals)).add_done_callback(lambda _: send_return())
            elif stream is self._stream:
                self._link.sender.send_frame(recalls.reply(what))

        self.journal.when_answered(self.journal.last, send_return)

    # --- answers to the journal ---

    def _applied(self, request: pb.Request, response: pb.Response) -> None:
        attr = Attr(response.attr)
        self.state.advance(version_of(attr))
        if request.HasField("create"):  # the session has counted the open file a second time
            self._link.sender.release(attr.ino)
