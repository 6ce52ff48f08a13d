"""Decides when the leader may execute a request, given the leases that mounts hold.

- A request waits until other sessions have returned the directories in its footprint (invariant L1).
- A change also waits for the holders of revoked leases on them (claims.py).
- A member of a rotation first waits for its quantum (rotations.py).
- A change also waits for the leaseholders whose headroom below a quota it may need (headroom.py).
- An open waits while a policy's removal of its file is being logged (pending_removals.py).
- A request whose answer sums up many directories waits for reports. The leaseholders keep their leases.
- A change from a leaseholder's journal never waits, because that would reorder the journal. If it would overwrite what another
  mount has done since, it is refused (conflicts.py). If it only meets another mount's lease, the mount has to send it again.

A change from a journal has `at_ns`, the time at which the mount made it. It is late if its lease was revoked, or came from an
earlier leader. Changes that no lease covers, late ones included, are tracked until they are applied. No lease is granted on a
state that they are about to change.
"""

from __future__ import annotations

import contextlib
import errno
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterator
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from keelfs.base.counts import adjust
from keelfs.core import footprint, machine, reads
from keelfs.core.data.late_writes import REWRITTEN, is_rewritten
from keelfs.core.declaration import Does
from keelfs.core.entry import RENAME_EXCHANGE, RENAME_WHITEOUT
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode import ancestors
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.inode.usage import bytes_of
from keelfs.core.model import DIRECTORY_TYPE, NAME_MAX, Inode, Volume
from keelfs.core.operations import changes_that, requests_that
from keelfs.core.space import quotas
from keelfs.core.space.accounts import BYTES_MAX
from keelfs.core.tree import directory, inode_creation
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.subtree import Subtree
from keelfs.metaserver.lease import conflicts
from keelfs.metaserver.lease.growth import GrowthLimits
from keelfs.metaserver.lease.headroom import Scope, any_owner, owner_scope
from keelfs.metaserver.lease.pending_removals import PendingRemovals
from keelfs.metaserver.lease.table import EVERYTHING, REPORT, LeaseTable, Wanted, leasable_through
from keelfs.metaserver.session.streams import Stream
from keelfs.protocol import wire
from keelfs.protos import meta_pb2

_MOVING: Final = changes_that(Does.MOVE_DIRECTORY) | {"run"}
_COPYING_TREES: Final = changes_that(Does.COPY_TREE)
#: The changes that can conflict with a journal.
_CONFLICTING: Final = (
    frozenset({"run"})
    .union(*map(changes_that, (Does.ADD_NAME, Does.REMOVE_NAME, Does.WRITE, Does.SET_ATTRIBUTES, Does.COPY_TREE)))
    .intersection(footprint.FIELDS)
)
_OPENING: Final = changes_that(Does.OPEN)
_SUMMING_UP: Final = requests_that(Does.SUM_UP)

_Target = int | tuple[int, bytes]


class _Charge(NamedTuple):
    """What a change may cost. `rescopes`: it moves a directory to other limits, and with it all leases below. `assigns`: the
    inodes whose owners it sets."""

    scope: Scope = ()
    cost_bytes: int = 0
    rescopes: bool = False
    changes: int = 1
    assigns: tuple[int, ...] = ()


_FREE: Final = _Charge()


class _Change(NamedTuple):
    """A change in progress. `moving`: the directories whose subdirectories it may move or remove. `targets`: the inodes and
    names that it changes."""

    volume: int
    named: list[int]
    moving: list[int]
    targets: list[_Target]
    charge: _Charge


class Admission:
    """Decides when a request may be executed, during one leadership. `unlimited`: the volumes that certainly have no limits;
    `owners_unlimited`: those that have none for users and groups."""

    def __init__(self, txn: ReadTxn, table: LeaseTable, unlimited: Container[int], owners_unlimited: Container[int]) -> None:
        self._txn = txn
        self._table = table
        self._unlimited = unlimited
        self._owners_unlimited = owners_unlimited
        self.growth: Final = GrowthLimits(txn, table, unlimited, owners_unlimited)
        self.removals: Final = PendingRemovals()
        self._changes: dict[tuple[int, int], _Change] = {}  # by session and seq
        self._named: Counter[int] = Counter()
        self._moving: Counter[int] = Counter()
        self._assigned: Counter[int] = Counter()
        self._authors: dict[_Target, list[int]] = {}  # a session for each change of the target
        self._last_blocked: dict[int, int] = {}  # by session: the highest seq that a claim has blocked

    def limits_owners(self, volume: int) -> bool:
        """Whether a user or group may have a quota in the volume."""
        return volume not in self._owners_unlimited

    # --- requests that can wait ---

    def concerns(self, stream: Stream) -> bool:
        """Whether any request of this stream may have to wait."""
        table = self._table
        if (
            table.others_hold(stream.session)
            or table.grace(stream.volume, stream.session)
            or table.claims.any_in(stream.volume)
            or self.removals.active
        ):
            return True
        if stream.session in table.rotations.directories:
            return True
        return stream.volume not in self._unlimited and bool(table.count(stream.session))

    def defers(
        self, stream: Stream, request: meta_pb2.Request, kind: str, again: Callable[[bool], None], *, reported: bool
    ) -> bool:
        """Whether the request has to wait. Then `again(reported)` is called later and must ask again. `reported`: the request
        has waited for reports already."""
        table, message = self._table, getattr(request, kind)
        sums_up = _sums_up(stream, kind, message)
        if not (kind in footprint.FIELDS or kind in ("resolve", "await_acknowledged", "settle") or sums_up):
            return False
        if kind == "open" and self.removals.defers_open(message.ino, partial(again, reported)):
            return True
        if self._needs_quantum(stream.session, kind, message) and table.rotations.defer_until_quantum(
            stream.session, partial(again, reported)
        ):
            return True
        # Renewals go first, or new reservations would take the quota of data that a mount has accepted.
        grace = [] if kind == "reserve_quota" and message.renews else table.grace(stream.volume, stream.session)
        # One kind of obstacle at a time: the request asks again after each wait, because the leases change meanwhile. Reports
        # are awaited only once, or busy leaseholders would hold the request back forever.
        wanted = grace or self._in_the_way(stream.session, kind, message)
        if not wanted and sums_up and not reported:
            leaseholders = table.leaseholders_near(stream.volume, _tops(stream))
            wanted, reported = [(one, REPORT) for one in leaseholders if one != stream.session], True
        if wanted:
            table.wait(wanted, partial(again, reported))
            return True
        if kind not in _OPENING and (blocker := self._blocker(stream, request, kind)):
            table.claims.wait(blocker, stream, partial(again, False))
            return True
        return kind in wire.CHANGES and self._awaits_headroom(stream, request, kind, partial(again, reported))

    def refusal_by_claim(self, stream: Stream, request: meta_pb2.Request, kind: str) -> FsError | None:
        """The answer to a blocked change that cannot wait here. Its client sends it again."""
        if (request.at_ns or kind in _OPENING) and self._blocker(stream, request, kind):
            return FsError(errno.EAGAIN if request.at_ns else errno.EINPROGRESS, "another mount may have unsent changes here")
        return None

    def was_blocked_after(self, session: int, seq: int) -> bool:
        """Whether a claim has blocked a later change of the session, which may keep it from acknowledging results."""
        return self._last_blocked.get(session, 0) > seq

    def _has_claims(self, session: int) -> bool:
        """Whether claims cover a session's journal. One that has expired gets no leases until it has written back."""
        return bool(self._table.count(session) or self._table.claims.of_session(session))

    def _blocker(self, stream: Stream, request: meta_pb2.Request, kind: str) -> int:
        """Find and record a session whose unsent changes may conflict with a request. Returns 0 if there is none."""
        claims, session = self._table.claims, stream.session
        if kind not in _CONFLICTING or not claims.any_in(stream.volume):
            return 0
        if request.at_ns and self._has_claims(session):
            return 0
        message = getattr(request, kind)
        directories = footprint.parents(kind, message)
        with contextlib.suppress(CorruptState):  # applying the request will report the corruption
            if machine.find_result(self._txn, session, request.seq) is not None:
                return 0
            directories += [entry.ino for entry in footprint.entries(self._txn, kind, message) if entry.type == DIRECTORY_TYPE]
            for inode in self._inodes(kind, message):
                directories += leasable_through(self._txn, inode)
        if blocker := claims.blocker(stream.volume, directories, session):
            claims.note_blocking(blocker)
            self._last_blocked[session] = max(self._last_blocked.get(session, 0), request.seq)
        return blocker

    def _needs_quantum(self, session: int, kind: str, message: Any) -> bool:
        """Whether a member of a rotation uses its directory, or changes a file there, without the lease. Reads of files never
        wait for a quantum: the Open that follows a cached open must arrive before the leader deletes a removed file."""
        rotated = self._table.rotations.directories.get(session)
        if rotated is None or kind not in footprint.FIELDS or self._table.holds(session, rotated):
            return False
        reached = footprint.parents(kind, message) + footprint.inodes(kind, message)
        if kind in wire.CHANGES:
            with contextlib.suppress(CorruptState):  # applying the request will report the corruption
                reached += [one.parent for one in self._inodes(kind, message)]
        return rotated in reached

    def hidden_among(self, stream: Stream, inodes: frozenset[int]) -> frozenset[int]:
        return self._table.hidden_among(stream.session, inodes)

    async def reach(self, volume: Volume, path: bytes) -> None:
        """Return when no lease is in the way of a path from the volume's root."""
        while wanted := self._table.grace(volume.id) or self._on_path(0, volume.root, path):
            await self._table.answered(wanted)

    def _on_path(self, session: int, start: int, path: bytes) -> list[Wanted]:
        """The leases of others on the directories of a path, as far as the state knows the path."""
        found = [start]
        with contextlib.suppress(FsError, CorruptState):
            for name in filter(None, path[: wire.PATH_BYTES_MAX].split(b"/")):
                found.append(reads.lookup(self._txn, found[-1], name).ino)
        return self._table.in_the_way(session, found)

    def _in_the_way(self, session: int, kind: str, message: Any) -> list[Wanted]:
        if not self._table.others_hold(session):
            return []
        if kind == "resolve":
            return self._on_path(session, message.start, message.path)
        if kind == "lookup":  # the name may be ".."
            return self._on_path(session, message.parent, message.name.partition(b"/")[0])
        if kind not in footprint.FIELDS:
            return []
        reached = footprint.parents(kind, message)
        with contextlib.suppress(CorruptState):  # applying the request will report the corruption
            for entry in footprint.entries(self._txn, kind, message):
                reached.append(entry.ino)
                if kind == "rename":
                    reached += self._table.restored_with(entry.ino, message.parent)
            for inode in self._inodes(kind, message):
                reached += self._table.covering(inode)
        return self._table.in_the_way(session, reached)

    def _inodes(self, kind: str, message: Any) -> list[Inode]:
        return footprint.find_all(self._txn, footprint.inodes(kind, message))

    def _awaits_headroom(self, stream: Stream, request: meta_pb2.Request, kind: str, then: Callable[[], None]) -> bool:
        """Recall the leaseholders that a change displaces, if there are any. Nobody takes their place meanwhile."""
        table, volume, message = self._table, stream.volume, getattr(request, kind)
        scope, cost_bytes, rescopes, changes, _ = self._charge(stream, request, kind)
        displaced = (
            table.leaseholders_in(volume, _tops(stream)) if rescopes else table.headroom.displaced(scope, cost_bytes, changes)
        )
        if not displaced and kind == "rename" and message.parent != message.parent2:
            displaced = self._left_behind(volume, message)
        if not displaced:
            return False

        def returned() -> None:
            table.bar(volume, -1)
            then()

        table.bar(volume, 1)
        table.wait([(session, EVERYTHING) for session in displaced], returned)
        return True

    def _left_behind(self, volume: int, rename: meta_pb2.Rename) -> list[int]:
        """The leaseholders from whose subtrees a rename takes a directory. Their journals would be refused afterwards."""
        moves = [(rename.parent, rename.name, rename.parent2), (rename.parent2, rename.name2, rename.parent)]
        found: list[int] = []
        with contextlib.suppress(CorruptState):  # applying the request will report the corruption
            for source, name, target in moves[: 2 if rename.flags & RENAME_EXCHANGE else 1]:
                entry = directory.find(self._txn, source, name[: NAME_MAX + 1])
                subtrees = self._table.subtrees(volume) if entry is not None and entry.type == DIRECTORY_TYPE else {}
                found += self._losing(subtrees, source, target) if subtrees else ()
        return found

    def _losing(self, subtrees: dict[int, Subtree], source: int, target: int) -> Iterator[int]:
        """The leaseholders that can enter `source` and not `target`. After the work of one walk: all whose subtree has
        `source`."""
        above, left = {number for number, _ in quotas.above(self._txn, source)}, ancestors.REACH
        for leaseholder, one in subtrees.items():
            before = one.work
            if one.top in above and (left <= 0 or (one.may_enter(source) and not one.may_enter(target))):
                yield leaseholder
            left -= one.work - before

    def _charge(self, stream: Stream, request: meta_pb2.Request, kind: str) -> _Charge:
        if stream.volume in self._unlimited or kind not in footprint.FIELDS:
            return _FREE
        try:
            charge = self._charge_under_limits(stream.volume, kind, getattr(request, kind))
            return self._with_owners(charge, stream, request, kind) if self.limits_owners(stream.volume) else charge
        except CorruptState:
            return _FREE  # the change will fail

    def _with_owners(self, charge: _Charge, stream: Stream, request: meta_pb2.Request, kind: str) -> _Charge:
        """Add the accounts of the users and groups that a change may charge. The state names them, unless a change in progress
        may make the state outdated. Then the change counts as taking everything from everybody."""
        message = getattr(request, kind)
        named = footprint.inodes(kind, message)
        owners, restored_bytes = self._owners(kind, message)
        is_chown = kind == "setattr" and self._may_give_away(request, owners)
        if self._has_unknown_owners(stream.session, request, kind, named, is_chown=is_chown):
            scope: Scope = (any_owner(stream.volume),)
            cost_bytes = BYTES_MAX
        else:
            scope = owner_scope(stream.volume, owners)
            cost_bytes = (charge.cost_bytes or footprint.cost_bytes(self._txn, kind, message)) + restored_bytes
            if request.after:  # the journal before it charges only reserved owners, and at most a window
                scope += tuple(self._table.headroom.reserved(stream.session))
                cost_bytes += is_chown * footprint.WINDOW_BYTES
        assigns = tuple(named if is_chown else footprint.new_inodes(kind, message))
        return _Charge(tuple({*charge.scope, *scope}), cost_bytes, charge.rescopes, footprint.count(kind, message), assigns)

    def _owners(self, kind: str, message: Any) -> tuple[list[int], int]:
        """The owners that a change charges in the present state, and the bytes that it restores to them from the trash."""
        txn = self._txn
        owners = footprint.owners(txn, kind, message)
        if kind != "rename":
            return owners, 0
        moved = footprint.find_all(txn, [one.ino for one in footprint.entries(txn, kind, message)])
        restored = [one for one in moved if one.flags & TRASHED]
        whiteout = footprint.owners(txn, "mknod", message) if message.flags & RENAME_WHITEOUT else []
        return owners + footprint.owners_of(restored) + whiteout, sum(map(bytes_of, restored))

    def _may_give_away(self, request: meta_pb2.Request, owners: list[int]) -> bool:
        """Whether a SetAttr may give its inode to another user or group. `owners`: the old ones and the new ones."""
        names_old_owners = len(set(owners)) == 2  # one user and one group
        may_be_outdated = bool(request.after) or request.setattr.ino in self._assigned
        return bool(footprint.new_owners(request.setattr)) and (may_be_outdated or not names_old_owners)

    def _has_unknown_owners(
        self, session: int, request: meta_pb2.Request, kind: str, named: list[int], *, is_chown: bool
    ) -> bool:
        """Whether the state cannot tell whom a change charges, or how much: it copies a tree, its inode is not created yet, or
        a chown races with another change of the inode."""
        if kind in _COPYING_TREES:
            return True
        if not request.after and any(inode_creation.is_allocated(self._txn, session, ino) for ino in named):
            return True
        rivals = self._named if is_chown else self._assigned
        return kind not in footprint.NEUTRAL and not rivals.keys().isdisjoint(named)

    def _charge_under_limits(self, volume: int, kind: str, message: Any) -> _Charge:
        txn, scope_of = self._txn, partial(self._table.headroom.scope, volume)
        parents = footprint.parents(kind, message)
        if kind == "rename":
            scopes = [scope_of((ino,)) for ino in parents]
        elif parents:
            scopes = [scope_of(parents)]
        else:
            named = self._inodes(kind, message)[::-1]  # the target of a copy first
            scopes = [scope_of(ino for one in named for ino in ancestors.parents_of(txn, one))]
        scope = scopes[0] if len(scopes) == 1 else tuple(dict.fromkeys(scopes[0] + scopes[1]))
        if not scope:
            return _FREE
        moves_directory = kind == "rename" and any(one.type == DIRECTORY_TYPE for one in footprint.entries(txn, kind, message))
        cost_bytes = BYTES_MAX if kind in _COPYING_TREES else footprint.cost_bytes(txn, kind, message)
        return _Charge(scope, cost_bytes, moves_directory and scopes[0] != scopes[-1], footprint.count(kind, message))

    # --- changes from a journal ---

    def conflict(self, session: int, request: meta_pb2.Request, kind: str) -> FsError | None:
        """Why a change whose data a mount has already accepted cannot be applied. EAGAIN: not yet."""
        table = self._table
        is_late = table.is_late(session) or not request.at_ns
        if kind not in footprint.FIELDS or not (is_late or table.others_hold(session)):
            return None
        if machine.find_result(self._txn, session, request.seq) is not None:
            return None
        if request.at_ns and (wanted := self._in_the_way(session, kind, getattr(request, kind))):
            table.wait(wanted)
            return FsError(errno.EAGAIN, "another mount holds the directory now")
        try:
            return self._overwrites(session, request, kind) if is_late else None
        except CorruptState as damage:
            return FsError(errno.EIO, f"the metadata is damaged: {damage}")

    def _overwrites(self, session: int, request: meta_pb2.Request, kind: str) -> FsError | None:
        message = getattr(request, kind)
        if why := conflicts.of(self._txn, session, request, kind):
            return FsError(errno.EIO, why)
        if not self._has_claims(session) and (why := conflicts.of_moves(self._txn, session, request, kind)):
            return FsError(errno.EIO, why)
        renamed = self._renamed_victims(session, request, kind) if request.after or kind == "run" else []
        if any(is_rewritten(self._txn, session, file.ino, step.seen) for step, file in renamed):
            return FsError(errno.EIO, REWRITTEN)
        changed = footprint.inodes(kind, message) + [one.ino for one in footprint.entries(self._txn, kind, message)]
        changed += [file.ino for _, file in renamed]
        targets: list[_Target] = [*changed, *footprint.names(kind, message)]
        is_append = kind == "commit_slices" and message.append
        if not is_append and self._others_change(session, targets):
            return FsError(errno.EAGAIN if request.at_ns else errno.EIO, "another mount is changing the same file")
        return None

    def _renamed_victims(self, session: int, request: meta_pb2.Request, kind: str) -> list[tuple[meta_pb2.Request, Inode]]:
        """The files from which a change may take a name that the state does not show yet, because their rename is not applied.
        Only files in the directories of such renames count, so that a refusal tells nothing about others."""
        if not (victims := conflicts.victims(self._txn, request, kind)):
            return []
        moving = {ino for (author, _), change in self._changes.items() if author == session for ino in change.moving}
        moving.update(footprint.parents(kind, request.run) if kind == "run" else ())
        places = [islice(ancestors.parents_of(self._txn, file), footprint.LEASED_NAMES_MAX) for _, file in victims]
        return [victim for victim, parents in zip(victims, places, strict=True) if not moving.isdisjoint(parents)]

    def _others_change(self, session: int, targets: list[_Target]) -> bool:
        return any(author != session for target in targets for author in set(self._authors.get(target, ())))

    def may_be_open(self, stream: Stream, ino: int) -> bool:
        """Whether a leaseholder may have opened this inode: it exists for the session, or is still in the journal."""
        inode = footprint.find(self._txn, ino)
        if inode is None:
            return inode_creation.is_allocated(self._txn, stream.session, ino)
        return inode.volume == stream.volume if stream.guard is None else stream.guard.sees(inode)

    # --- changes in progress ---

    def begin(self, stream: Stream, request: meta_pb2.Request, kind: str) -> None:
        """Register a change without a lease that is about to be logged."""
        key = (stream.session, request.seq)
        if kind not in footprint.FIELDS or key in self._changes:
            return
        message = getattr(request, kind)
        names = footprint.names(kind, message)
        parents = [*dict(names)]
        inodes, charge = footprint.inodes(kind, message), self._charge(stream, request, kind)
        targets: list[_Target] = [*inodes, *names]
        moving = parents if kind in _MOVING else []
        change = self._changes[key] = _Change(stream.volume, parents + inodes, moving, targets, charge)
        self._count(change, 1)
        for target in targets:
            self._authors.setdefault(target, []).append(stream.session)

    def end(self, session: int, seq: int) -> None:
        """Unregister an answered change. If its outcome is unknown, it stays in progress until the client sends it again."""
        change = self._changes.pop((session, seq), None)
        if change is None:
            return
        self._count(change, -1)
        for target in change.targets:
            self._authors[target].remove(session)
            if not self._authors[target]:
                del self._authors[target]

    def drop_session(self, session: int) -> None:
        self.growth.drop_session(session)
        self._last_blocked.pop(session, None)
        for key in [key for key in self._changes if key[0] == session]:
            self.end(*key)

    @contextlib.contextmanager
    def changing(self, inodes: Collection[int]) -> Iterator[None]:
        """Register a change by the service itself, so that these inodes get no new leases in this context."""
        self._count(change := _Change(0, [*inodes], [], [], _FREE), 1)
        try:
            yield
        finally:
            self._count(change, -1)

    def is_changing(self, ino: int, parent: int = 0) -> bool:
        """Whether a change in progress may affect an inode. `parent`: of a directory, which may be renamed or removed."""
        return ino in self._named or parent in self._moving or ino in self.removals

    def _count(self, change: _Change, by: int) -> None:
        for ino in change.named:
            adjust(self._named, ino, by)
        for ino in change.moving:
            adjust(self._moving, ino, by)
        for ino in change.charge.assigns:
            adjust(self._assigned, ino, by)
        if change.charge is not _FREE:
            self._table.headroom.count_change(change.charge.scope, change.charge.cost_bytes, by, change.charge.changes)
            self._table.bar(change.volume, by * change.charge.rescopes)


def _tops(stream: Stream) -> tuple[int, ...]:
    return () if stream.guard is None else (stream.guard.subtree.top,)


def _sums_up(stream: Stream, kind: str, message: Any) -> bool:
    """Whether a request depends on directories that it does not name, as clones, snapshots, the trash, accounts and a mirror's
    strong reads do."""
    if kind == "getxattr":
        return bool(message.name.startswith(b"keel."))
    if kind == "list_changed":
        return not (message.until or message.after)
    return kind in _SUMMING_UP or (kind == "confirm" and stream.position is not None)
