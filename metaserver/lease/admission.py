"""Decides when the leader may execute a request, given the leases that mounts hold.

- A request waits until other sessions have returned their leases on the directories that it uses (invariant L1).
- If such a lease was revoked, a change also waits until the former leaseholder has written back (claims.py).
- The rename of a directory waits until the leaseholders below it have written back (directory_renames.py). So does a
  change that may open it up.
- A mount in a lease rotation first waits for its turn, which is called its *quantum* (rotations.py).
- A change also waits for leaseholders if it may need their *headroom*: the quota that is kept free for their unsent changes,
  one fixed *window* for each leaseholder (headroom.py).
- A fallocate or copy_range waits for unused quota reservations if it needs their room (range_growth.py).
- A truncation waits for the mounts that follow its file (session/followers.py).
- An open waits while a policy's removal of its file is being logged (pending_removals.py).
- A request whose result aggregates many directories waits for *reports*: the leaseholders write back, but keep their leases.
- A change from a leaseholder's journal never waits, because that would reorder the journal. If it would overwrite what another
  mount has done since, it is refused (conflicts.py). If it merely runs into another mount's lease, its mount must resend it.

A change from a journal has `at_ns`, the time at which the mount made it. It is late if its lease was revoked, or came from an
earlier leader. Changes that no lease covers, including late ones, are tracked until they are applied. No lease is granted on
the inodes that they affect, because the leaseholder's copy would miss the change.

The *owners* of an inode are its user and its group.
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
from keelfs.core.tree import directory, inode_creation, old_places
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.subtree import Subtree
from keelfs.metaserver.lease import conflicts, range_growth
from keelfs.metaserver.lease.directory_renames import NOBODY, DirectoryRenames
from keelfs.metaserver.lease.growth import GrowthLimits
from keelfs.metaserver.lease.headroom import Scope, any_owner, owner_scope
from keelfs.metaserver.lease.overdrafts import Overdrafts
from keelfs.metaserver.lease.pending_removals import PendingRemovals
from keelfs.metaserver.lease.range_growth import RangeGrowth
from keelfs.metaserver.lease.table import EVERYTHING, REPORT, LeaseTable, RecallKey, leasable_through
from keelfs.metaserver.session.followers import Followers
from keelfs.metaserver.session.sessions import LiveSession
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
_SETTING_PERMISSIONS: Final = ("setattr", "setxattr", "removexattr")
_SUMMING_UP: Final = requests_that(Does.SUM_UP)

_Target = int | tuple[int, bytes]


class _Charge(NamedTuple):
    """An upper bound on the quota that a change uses in the accounts of `scope`.

    `rescopes` is set if the change moves a directory, and with it all leases below, under different quotas. `assigns` lists the
    inodes whose owners the change sets.
    """

    scope: Scope = ()
    cost_bytes: int = 0
    rescopes: bool = False
    changes: int = 1
    assigns: tuple[int, ...] = ()


_FREE: Final = _Charge()


class _Change(NamedTuple):
    """A change that has been submitted to the log, but not applied yet.

    - `named`: the directories and inodes that the request refers to.
    - `moving`: the directories whose subdirectories it may move or remove.
    - `targets`: the inodes and names that it changes.
    """

    volume: int
    named: list[int]
    moving: list[int]
    targets: list[_Target]
    charge: _Charge


class Admission:
    """Decides when a request may be executed, during one leadership.

    `unlimited` has the volumes that are known to have no limits, and `owners_unlimited` those without user or group quotas.
    """

    def __init__(
        self,
        txn: ReadTxn,
        table: LeaseTable,
        unlimited: Container[int],
        owners_unlimited: Container[int],
        overdrafts: Overdrafts,
        ranges: RangeGrowth,
        followers: Followers,
    ) -> None:
        self._txn = txn
        self._table = table
        self._unlimited = unlimited
        self._owners_unlimited = owners_unlimited
        self.growth: Final = GrowthLimits(txn, table, unlimited, owners_unlimited)
        self.overdrafts: Final = overdrafts
        self.ranges: Final = ranges
        self.followers: Final = followers
        self.removals: Final = PendingRemovals()
        self.renames: Final = DirectoryRenames(txn, table)
        self._changes: dict[tuple[int, int], _Change] = {}  # by session and seq
        # For each inode, the number of changes in progress that list it in `named`, `moving` and `charge.assigns`.
        self._named: Counter[int] = Counter()
        self._moving: Counter[int] = Counter()
        self._assigned: Counter[int] = Counter()
        self._authors: dict[_Target, list[int]] = {}  # target -> the session of each change in progress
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
            or self.ranges.concerns(stream)
        ):
            return True
        if stream.session in table.rotations.directories:
            return True
        # Under quotas, a change may need the headroom that is kept for the session's own leases.
        return stream.volume not in self._unlimited and bool(table.count(stream.session))

    def defers(
        self, stream: Stream, request: meta_pb2.Request, kind: str, again: Callable[[bool], None], *, reported: bool
    ) -> bool:
        """Defer the request if it has to wait, and return whether it was deferred.

        When the wait ends, `again(reported)` is called, and must repeat this check. `reported` means that the request has
        already waited for the leaseholders' reports, or for unused reservations.
        """
        table, message = self._table, getattr(request, kind)
        sums_up = _sums_up(stream, kind, message) or (kind == "readdir" and self._depends_on_old_places(message))
        if not (kind in footprint.FIELDS or kind in ("resolve", "await_acknowledged", "settle") or sums_up):
            return False
        if kind == "open" and self.removals.defers_open(message.ino, partial(again, reported)):
            return True
        # Check the rotation before the leases. Otherwise this request would recall the lease from the member that has the
        # quantum.
        if self._needs_quantum(stream.session, kind, message) and table.rotations.defer_until_quantum(
            stream.session, partial(again, reported)
        ):
            return True
        # During the grace period, the state may lack changes that mounts made under the previous leader's leases, so requests
        # wait. Renewals of quota reservations are exempt. If they waited too, new reservations could take the quota for data
        # that a mount has already accepted.
        grace = [] if kind == "reserve_quota" and message.renews else table.grace(stream.volume, stream.session)
        # Wait for one kind of obstacle at a time, and check again afterwards, because the leases change meanwhile. Reports are
        # awaited only once, or busy leaseholders would hold the request back forever.
        recalls = grace or self._recalls_for(stream.session, kind, message)
        if not recalls and sums_up and not reported:
            leaseholders = table.leaseholders_near(stream.volume, _tops(stream))
            recalls = [(leaseholder, REPORT) for leaseholder in leaseholders if leaseholder != stream.session]
            reported = True
        writers = self.renames.writers(stream, request) if kind == "rename" else NOBODY
        if kind in _SETTING_PERMISSIONS:
            writers = self.renames.removers(stream, request)
        if not recalls and writers.leaseholders:
            recalls = writers.recalls(table, reported=reported)
            reported = True
        if recalls:
            table.wait(recalls, partial(again, reported))
            return True
        if writers.claimants:
            self._note_blocked(stream, request, writers.claimants[0])
            table.claims.wait(writers.claimants[0], stream, partial(again, False), request.id)
            return True
        # No lease conflicts, but the holder of a revoked lease may have unsent changes, such as the creation of a lock file
        # (invariant L10). So wait for that session. A change that opens a file must not wait here, because its client reports
        # no closed files while an open is unanswered. `refusal` makes the client retry such a change instead.
        if kind not in _OPENING and (blocker := self._blocker(stream, request, kind)):
            table.claims.wait(blocker, stream, partial(again, False), request.id)
            return True
        if kind in wire.CHANGES and self._awaits_headroom(stream, request, kind, partial(again, reported)):
            return True
        if kind == "setattr":  # this comes last, because the followers' writes pause from here on
            return self.followers.defers(stream, request, partial(again, reported))
        return kind in range_growth.KINDS and not reported and self.ranges.defers(stream, request, kind, partial(again, True))

    def refusal(self, stream: Stream, request: meta_pb2.Request, kind: str) -> FsError | None:
        """Return the error for a change that is about to be logged, but meets the work of another mount, or None."""
        # Changes from a journal and changes that open a file cannot wait for a claim at the leader. The client resends them.
        if (request.at_ns or kind in _OPENING) and self._blocker(stream, request, kind):
            return FsError(errno.EAGAIN if request.at_ns else errno.EINPROGRESS, "another mount may have unsent changes here")
        # The mount accepted this change under a lease, or before its session expired. Without this check, a late change could
        # overwrite what another mount has done since (invariant L4).
        return self.conflict(stream.session, request, kind) if request.at_ns or request.seen else None

    def begin_growth(self, session: LiveSession, stream: Stream, request: meta_pb2.Request, kind: str) -> None:
        """Call `growth.begin` if the stream is restricted. This must be the last check, because it reserves."""
        if stream.guard is not None:
            self.growth.begin(session, stream.guard.subtree, request, kind)

    def was_blocked_after(self, session: int, seq: int) -> bool:
        """Whether a claim has blocked one of the session's changes after `seq`.

        While that change is unanswered, the client cannot acknowledge the results of later ones.
        """
        return self._last_blocked.get(session, 0) > seq

    def _has_claims(self, session: int) -> bool:
        """Whether claims still protect the session's journal.

        False for a session that has expired: it lost its claims, and gets no new leases until it has written back.
        """
        return bool(self._table.count(session) or self._table.claims.of_session(session))

    def _blocker(self, stream: Stream, request: meta_pb2.Request, kind: str) -> int:
        """Find and record a session whose unsent changes may conflict with a request. Returns 0 if there is none."""
        claims, session = self._table.claims, stream.session
        if kind not in _CONFLICTING or not claims.any_in(stream.volume):
            return 0
        # A journal that is covered by its own claims is never blocked. After a failover, two sessions can have claims on one
        # directory, and each would otherwise wait for the other to write back.
        if request.at_ns and self._has_claims(session):
            return 0
        message = getattr(request, kind)
        directories = footprint.parents(kind, message)
        with contextlib.suppress(CorruptState):  # applying the request will report the corruption
            # A resent change that was already applied only fetches its stored result, so it cannot conflict.
            if machine.find_result(self._txn, session, request.seq) is not None:
                return 0
            directories += [entry.ino for entry in footprint.entries(self._txn, kind, message) if entry.type == DIRECTORY_TYPE]
            for inode in self._inodes(kind, message):
                directories += leasable_through(self._txn, inode)
        if blocker := claims.blocker(stream.volume, directories, session):
            self._note_blocked(stream, request, blocker)
        return blocker

    def _note_blocked(self, stream: Stream, request: meta_pb2.Request, blocker: int) -> None:
        self._table.claims.note_blocking(blocker)
        self._last_blocked[stream.session] = max(self._last_blocked.get(stream.session, 0), request.seq)

    def _needs_quantum(self, session: int, kind: str, message: Any) -> bool:
        """Whether the request must wait for the session's quantum in a rotation.

        It must if the session is in the rotation but lacks the lease, and the request uses the directory or changes a file in
        it. Reads of files never wait, because the Open that follows a cached open must arrive before the leader deletes a
        removed file.
        """
        rotated_directory = self._table.rotations.directories.get(session)
        if rotated_directory is None or kind not in footprint.FIELDS or self._table.holds(session, rotated_directory):
            return False
        touched = footprint.parents(kind, message) + footprint.inodes(kind, message)
        if kind in wire.CHANGES:
            with contextlib.suppress(CorruptState):  # applying the request will report the corruption
                touched += [inode.parent for inode in self._inodes(kind, message)]
        return rotated_directory in touched

    def hidden_among(self, stream: Stream, inodes: frozenset[int]) -> frozenset[int]:
        return self._table.hidden_among(stream.session, inodes)

    async def reach(self, volume: Volume, path: bytes) -> None:
        """Wait for the volume's grace period, and recall all leases along `path`, which starts at the volume's root."""
        # Repeat, because a returned journal may create more of the path, and those directories may be leased too.
        while recalls := self._table.grace(volume.id) or self._recalls_on_path(0, volume.root, path):
            await self._table.await_recalls(recalls)

    def _recalls_on_path(self, session: int, start: int, path: bytes) -> list[RecallKey]:
        """Return the recalls for other sessions' leases along a path, as far as the path exists in the state."""
        inodes = [start]
        with contextlib.suppress(FsError, CorruptState):
            for name in filter(None, path[: wire.PATH_BYTES_MAX].split(b"/")):
                inodes.append(reads.lookup(self._txn, inodes[-1], name).ino)
        return self._table.conflicting_recalls(session, inodes)

    def _recalls_for(self, session: int, kind: str, message: Any) -> list[RecallKey]:
        """Return the recalls for other sessions' leases that cover anything the request uses (invariant L1)."""
        if not self._table.others_hold(session):
            return []
        if kind == "resolve":
            return self._recalls_on_path(session, message.start, message.path)
        if kind == "lookup":  # Resolve it like a path, because the name may be "..", which is not a stored entry.
            recalls = self._recalls_on_path(session, message.parent, message.name.partition(b"/")[0])
            with contextlib.suppress(CorruptState):  # the read reports it
                if message.cred.uid and (deciding := old_places.deciding(self._txn, message.parent, message.name)):
                    recalls += self._table.conflicting_recalls(session, [inode.ino for inode in deciding])
            return recalls
        if kind not in footprint.FIELDS:
            return []
        touched = footprint.parents(kind, message)
        with contextlib.suppress(CorruptState):  # applying the request will report the corruption
            for entry in footprint.entries(self._txn, kind, message):
                touched.append(entry.ino)
                if kind == "rename":
                    # A restore from the trash must end the leases in its tree. Otherwise their holders would keep reporting
                    # success for removals that the core then refuses.
                    touched += self._table.restored_with(entry.ino, message.parent)
            for inode in self._inodes(kind, message):
                touched += self._table.covering(inode)
        return self._table.conflicting_recalls(session, touched)

    def _depends_on_old_places(self, message: meta_pb2.ReadDir) -> bool:
        """Whether this is a user's listing of the trash, which an unsent change of permissions may affect."""
        with contextlib.suppress(CorruptState):  # the read reports it
            listed = footprint.find(self._txn, message.ino) if message.cred.uid else None
            return listed is not None and old_places.has_hidden_entries(listed)
        return False

    def _inodes(self, kind: str, message: Any) -> list[Inode]:
        return footprint.find_all(self._txn, footprint.inodes(kind, message))

    def _awaits_headroom(self, stream: Stream, request: meta_pb2.Request, kind: str, resume: Callable[[], None]) -> bool:
        """Recall the leaseholders whose headroom a change needs. If there are any, return True and call `resume` afterwards."""
        table, volume, message = self._table, stream.volume, getattr(request, kind)
        scope, cost_bytes, rescopes, changes, _ = self._charge(stream, request, kind)
        # A lease's accounts are fixed when it is granted. If its directory moved under other quotas, the lease would keep
        # headroom in the wrong accounts. So such a move recalls the leases however much headroom there is.
        displaced = (
            table.leaseholders_in(volume, _tops(stream)) if rescopes else table.headroom.displaced(scope, cost_bytes, changes)
        )
        if not displaced and kind == "rename" and message.parent != message.parent2:
            displaced = self._cut_off_by_rename(volume, message)
        if not displaced:
            return False

        def returned() -> None:
            table.bar(volume, -1)
            resume()

        # Grant no leases while the change waits. Otherwise new leaseholders could take the freed headroom and starve it.
        table.bar(volume, 1)
        table.wait([(session, EVERYTHING) for session in displaced], returned)
        return True

    def _cut_off_by_rename(self, volume: int, rename: meta_pb2.Rename) -> list[int]:
        """Return the leaseholders that would lose access to a directory, because the rename moves it out of their grants.

        They must write back first, because their changes in that directory would be refused afterwards.
        """
        moves = [(rename.parent, rename.name, rename.parent2), (rename.parent2, rename.name2, rename.parent)]
        leaseholders: list[int] = []
        with contextlib.suppress(CorruptState):  # applying the request will report the corruption
            for source, name, target in moves[: 2 if rename.flags & RENAME_EXCHANGE else 1]:
                entry = directory.find(self._txn, source, name[: NAME_MAX + 1])
                subtrees = self._table.subtrees(volume) if entry is not None and entry.type == DIRECTORY_TYPE else {}
                if subtrees:
                    leaseholders += self._losing_access(subtrees, source, target)
        return leaseholders

    def _losing_access(self, subtrees: dict[int, Subtree], source: int, target: int) -> Iterator[int]:
        """Yield the leaseholders that may enter `source` but not `target`.

        The permission checks share a budget of `ancestors.REACH`. Once that is spent, every leaseholder whose subtree contains
        `source` is yielded unchecked, because a needless recall is harmless.
        """
        above = {number for number, _ in quotas.above(self._txn, source)}
        budget = ancestors.REACH
        for leaseholder, subtree in subtrees.items():
            work_before = subtree.work
            if subtree.top in above and (budget <= 0 or (subtree.may_enter(source) and not subtree.may_enter(target))):
                yield leaseholder
            budget -= subtree.work - work_before

    def _charge(self, stream: Stream, request: meta_pb2.Request, kind: str) -> _Charge:
        if stream.volume in self._unlimited or kind not in footprint.FIELDS:
            return _FREE
        try:
            charge = self._charge_under_limits(stream.volume, kind, getattr(request, kind))
            return self._with_owners(charge, stream, request, kind) if self.limits_owners(stream.volume) else charge
        except CorruptState:
            return _FREE  # the change will fail

    def _with_owners(self, charge: _Charge, stream: Stream, request: meta_pb2.Request, kind: str) -> _Charge:
        """Extend `charge` with the accounts of the users and groups that the change may charge.

        The owners are read from the state. If they cannot be known yet, the change counts as using all headroom of all owners.
        """
        message = getattr(request, kind)
        inodes = footprint.inodes(kind, message)
        owners, restored_bytes = self._owners(kind, message)
        is_chown = kind == "setattr" and self._may_change_owner(request, owners)
        if self._has_unknown_owners(stream.session, request, kind, inodes, is_chown=is_chown):
            scope: Scope = (any_owner(stream.volume),)
            cost_bytes = BYTES_MAX
        else:
            scope = owner_scope(stream.volume, owners)
            cost_bytes = (charge.cost_bytes or footprint.cost_bytes(self._txn, kind, message)) + restored_bytes
            # This change follows journal changes that might not be applied yet, and that may alter the file's owner or size. So
            # also charge all owners that the session has reserved, which are the only ones that its journal can set. For a
            # chown, add one window, which is the most that the file can have grown.
            if request.after:
                scope += tuple(self._table.headroom.reserved(stream.session))
                cost_bytes += is_chown * footprint.WINDOW_BYTES
        assigns = tuple(inodes if is_chown else footprint.new_inodes(kind, message))
        return _Charge(tuple({*charge.scope, *scope}), cost_bytes, charge.rescopes, footprint.count(kind, message), assigns)

    def _owners(self, kind: str, message: Any) -> tuple[list[int], int]:
        """Return the owners that a change charges in the current state, and the bytes that it restores from the trash."""
        txn = self._txn
        owners = footprint.owners(txn, kind, message)
        if kind != "rename":
            return owners, 0
        moved = footprint.find_all(txn, [entry.ino for entry in footprint.entries(txn, kind, message)])
        restored = [inode for inode in moved if inode.flags & TRASHED]
        whiteout = footprint.owners(txn, "mknod", message) if message.flags & RENAME_WHITEOUT else []
        return owners + footprint.owners_of(restored) + whiteout, sum(map(bytes_of, restored))

    def _may_change_owner(self, request: meta_pb2.Request, owners: list[int]) -> bool:
        """Whether a SetAttr may change its inode's user or group. `owners` lists both the current and the requested ones."""
        keeps_owners = len(set(owners)) == 2  # one user and one group
        # A chown to the current owners looks like a no-op, but is not if an unapplied change sets other owners first.
        may_be_outdated = bool(request.after) or request.setattr.ino in self._assigned
        return bool(footprint.new_owners(request.setattr)) and (may_be_outdated or not keeps_owners)

    def _has_unknown_owners(
        self, session: int, request: meta_pb2.Request, kind: str, inodes: list[int], *, is_chown: bool
    ) -> bool:
        """Whether the state does not show which owners a change charges, or how much.

        That is the case if the change copies a tree, if its inode is not created yet, or if a chown races with another change
        of the inode.
        """
        if kind in _COPYING_TREES:
            return True
        if not request.after and any(inode_creation.is_allocated(self._txn, session, ino) for ino in inodes):
            return True
        racing = self._named if is_chown else self._assigned
        return kind not in footprint.NEUTRAL and not racing.keys().isdisjoint(inodes)

    def _charge_under_limits(self, volume: int, kind: str, message: Any) -> _Charge:
        txn, scope_of = self._txn, partial(self._table.headroom.scope, volume)
        parents = footprint.parents(kind, message)
        if kind == "rename":
            scopes = [scope_of((ino,)) for ino in parents]
        elif parents:
            scopes = [scope_of(parents)]
        else:
            inodes = self._inodes(kind, message)[::-1]  # reversed, so that the target of a copy comes before its source
            scopes = [scope_of(ino for inode in inodes for ino in ancestors.parents_of(txn, inode))]
        scope = scopes[0] if len(scopes) == 1 else tuple(dict.fromkeys(scopes[0] + scopes[1]))
        if not scope:
            return _FREE
        moves_directory = kind == "rename" and any(
            entry.type == DIRECTORY_TYPE for entry in footprint.entries(txn, kind, message)
        )
        cost_bytes = BYTES_MAX if kind in _COPYING_TREES else footprint.cost_bytes(txn, kind, message)
        return _Charge(scope, cost_bytes, moves_directory and scopes[0] != scopes[-1], footprint.count(kind, message))

    # --- changes from a journal ---

    def conflict(self, session: int, request: meta_pb2.Request, kind: str) -> FsError | None:
        """Check a change that the mount has already reported as successful, and return the error that refuses it, or None.

        EAGAIN means that the mount must resend the change. EIO is final.
        """
        table = self._table
        # A change without `at_ns` gets here only if the mount accepted its data before the session expired.
        is_late = table.is_late(session) or not request.at_ns
        if kind not in footprint.FIELDS or not (is_late or table.others_hold(session)):
            return None
        # A resent change that was already applied must get its first result. Checked again, it could conflict with its own
        # effect.
        if machine.find_result(self._txn, session, request.seq) is not None:
            return None
        if request.at_ns and (recalls := self._recalls_for(session, kind, getattr(request, kind))):
            # Start the recall, but do not wait for it: later changes of the journal would overtake this one.
            table.wait(recalls)
            return FsError(errno.EAGAIN, "another mount holds the directory now")
        try:
            return self._overwrites(session, request, kind) if is_late else None
        except CorruptState as damage:
            return FsError(errno.EIO, f"the metadata is damaged: {damage}")

    def _overwrites(self, session: int, request: meta_pb2.Request, kind: str) -> FsError | None:
        """Return an error if a late change would overwrite another mount's work (invariant L4), or None."""
        message = getattr(request, kind)
        if reason := conflicts.of(self._txn, session, request, kind):
            return FsError(errno.EIO, reason)
        # While the session has claims, other mounts cannot write in a tree that it has renamed. Without claims, each moved file
        # must be checked.
        if not self._has_claims(session) and (reason := conflicts.of_moves(self._txn, session, request, kind)):
            return FsError(errno.EIO, reason)
        renamed = self._renamed_victims(session, request, kind) if request.after or kind == "run" else []
        if any(is_rewritten(self._txn, session, file.ino, step.seen) for step, file in renamed):
            return FsError(errno.EIO, REWRITTEN)
        changed = footprint.inodes(kind, message) + [entry.ino for entry in footprint.entries(self._txn, kind, message)]
        changed += [file.ino for _, file in renamed]
        targets: list[_Target] = [*changed, *footprint.names(kind, message)]
        # The checks above see only applied changes. Another mount's change that is still in the log would be applied first, and
        # then overwritten unnoticed. Appends are exempt, because they merge.
        is_append = kind == "commit_slices" and message.append
        if not is_append and self._others_change(session, targets):
            return FsError(errno.EAGAIN if request.at_ns else errno.EIO, "another mount is changing the same file")
        return None

    def _renamed_victims(self, session: int, request: meta_pb2.Request, kind: str) -> list[tuple[meta_pb2.Request, Inode]]:
        """Return the files that a change may remove or replace, once the session's unapplied renames have taken effect.

        The state still shows these files under their old names. Each file comes with its request or step. Only files in the
        directories of those renames count, so that a refusal reveals nothing about other files.
        """
        if not (victims := conflicts.victims(self._txn, request, kind)):
            return []
        moving = {ino for (author, _), change in self._changes.items() if author == session for ino in change.moving}
        moving.update(footprint.parents(kind, request.run) if kind == "run" else ())
        victim_parents = [islice(ancestors.parents_of(self._txn, file), footprint.LEASED_NAMES_MAX) for _, file in victims]
        return [victim for victim, parents in zip(victims, victim_parents, strict=True) if not moving.isdisjoint(parents)]

    def _others_change(self, session: int, targets: list[_Target]) -> bool:
        return any(author != session for target in targets for author in set(self._authors.get(target, ())))

    def may_be_open(self, stream: Stream, ino: int) -> bool:
        """Whether a leaseholder may have this inode open: the session can see it, or its create may still be in the journal."""
        inode = footprint.find(self._txn, ino)
        if inode is None:
            return inode_creation.is_allocated(self._txn, stream.session, ino)
        return inode.volume == stream.volume if stream.guard is None else stream.guard.sees(inode)

    # --- changes in progress ---

    def begin(self, stream: Stream, request: meta_pb2.Request, kind: str) -> None:
        """Register a change without a lease that is about to be logged."""
        key = (stream.session, request.seq)
        # A resent change may still be registered. Counting it twice would block leases on its inodes forever.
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
        self.followers.end(session, seq)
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
        """Whether a change in progress may affect an inode. For a directory, pass `parent` to detect its rename or removal."""
        return ino in self._named or parent in self._moving or ino in self.removals

    def _count(self, change: _Change, by: int) -> None:
        """Add a change in progress to the counters (`by` is 1), or remove it (-1)."""
        for ino in change.named:
            adjust(self._named, ino, by)
        for ino in change.moving:
            adjust(self._moving, ino, by)
        for ino in change.charge.assigns:
            adjust(self._assigned, ino, by)
        if change.charge is not _FREE:
            self._table.headroom.count_change(change.charge.scope, change.charge.cost_bytes, by, change.charge.changes)
            # A lease that is granted while a directory moves under other quotas would keep headroom in the old accounts.
            self._table.bar(change.volume, by * change.charge.rescopes)


def _tops(stream: Stream) -> tuple[int, ...]:
    """Return the root of the stream's granted subtree as a tuple, which is empty if the stream is unrestricted."""
    return () if stream.guard is None else (stream.guard.subtree.top,)


def _sums_up(stream: Stream, kind: str, message: Any) -> bool:
    """Whether a request depends on directories that it does not name.

    Examples are clones, snapshots, reads of the trash or of quota usage, and a mirror's strongly consistent reads.
    """
    if kind == "getxattr":
        return bool(message.name.startswith(b"keel."))
    if kind == "list_changed":
        return not (message.until or message.after)
    return kind in _SUMMING_UP or (kind == "confirm" and stream.index is not None)
