"""Stops a client with a restricted grant from using quota that is reserved for other mounts' write-back changes.

Each leaseholder has a *window*: a fixed amount of quota that its unanswered changes may use. The leader keeps that much
*headroom* free for each leaseholder (headroom.py). A change from a journal never waits for headroom, so this module enforces
the window. Changes that count as accepted may exceed it, because overdrafts.py bounds those.

An honest mount must never be refused, because it has already reported the change as successful. So only the bytes that a
request itself declares are counted. An estimate from the state could be too high, because the state lags behind the journal.

Only the cost of a chown must be estimated from the state. So under user and group quotas, a mount that seems to exceed its
window first gets EAGAIN, and resends its changes one by one.
"""

from __future__ import annotations

import errno
from collections import Counter, defaultdict
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from typing import Any, Final

from keelfs.base.counts import adjust
from keelfs.core import footprint, keys, machine, reads
from keelfs.core.declaration import DiskUse, Does
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode.usage import bytes_of, ledger
from keelfs.core.model import FILE_SIZE_MAX
from keelfs.core.operations import OPERATIONS, changes_that
from keelfs.core.ops import copy_range
from keelfs.core.ops.fallocate import KEEP_SIZE, ZERO_RANGE
from keelfs.core.space import quotas
from keelfs.core.space.accounts import BYTES_MAX
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.subtree import Subtree
from keelfs.metaserver.lease.headroom import OWNERS_MAX, Scope, owner_scope
from keelfs.metaserver.lease.table import EVERYTHING, LeaseTable
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.protos import meta_pb2

#: A volume that uses more than this gets no leases. Above twice this size, each change may add at most STEP_BYTES. So all
#: leases are returned long before the volume reaches BYTES_MAX.
VAST_BYTES: Final = BYTES_MAX // 4
STEP_BYTES: Final = 1 << 40

_STATED_BYTES: Final[dict[str, Callable[[Any], int]]] = {
    "commit_slices": lambda m: sum([piece.len for piece in m.slices]),
    "create_file": lambda m: m.data.len + m.preallocated,
    "run": lambda m: sum([step.create_file.data.len + step.create_file.preallocated for step in m.steps]),
    "compact_chunk": lambda m: sum(m.len) if m.fills else 0,
    "setxattr": lambda m: len(m.value),
    "fallocate": lambda m: 0 if m.mode & ~(KEEP_SIZE | ZERO_RANGE) or m.length > FILE_SIZE_MAX else m.length,
    "copy_range": lambda m: min(m.length, copy_range.BYTES_MAX),  # a kernel ends the range at the end of the source
}
for _kind in changes_that(Does.RESIZE | Does.ADD_SLICES) - _STATED_BYTES.keys():
    assert OPERATIONS[_kind].declared.disk is not DiskUse.GROWS, f"count the bytes of {_kind} here and in footprint.cost_bytes"
_UNRESERVED: Final = "the journal charges a user or group that the mount has not reserved"


def stated_bytes(kind: str, message: Any) -> int:
    """Return the bytes that a request itself says it adds, including overwrites."""
    return _STATED_BYTES[kind](message) if kind in _STATED_BYTES else 0


@dataclass(slots=True)
class _Window:
    """How much of its window a journal has used.

    - `pending`: the cost in bytes and the number of changes of each unanswered request, by seq.
    - `spent_bytes`: the cost of changes that were answered after the session's leases were recalled or lost.
    - `owners`: the user and group accounts that the unanswered changes charge.
    """

    pending: dict[int, tuple[int, int]] = field(default_factory=dict)
    pending_bytes: int = 0
    pending_changes: int = 0
    spent_bytes: int = 0
    owners: set[bytes] = field(default_factory=set)


class GrowthLimits:
    """Limits how much space changes may add, during one leadership. See Admission for `unlimited` and `owners_unlimited`."""

    def __init__(self, txn: ReadTxn, table: LeaseTable, unlimited: Container[int], owners_unlimited: Container[int]) -> None:
        self._txn = txn
        self._table = table
        self._unlimited = unlimited
        self._owners_unlimited = owners_unlimited
        self._windows: defaultdict[int, _Window] = defaultdict(_Window)  # by session
        self._steps: dict[tuple[int, int], int] = {}  # unanswered changes over STEP_BYTES, by session and seq
        self._steps_bytes: Counter[int] = Counter()  # the total size of `_steps`, by volume

    def is_too_large_for_leases(self, volume: int) -> bool:
        """Whether the volume is too close to BYTES_MAX for leases, or its ledger is damaged."""
        try:
            return self._used_bytes(volume) > VAST_BYTES
        except CorruptState:
            return True

    def begin(self, session: LiveSession, subtree: Subtree, request: meta_pb2.Request, kind: str) -> None:
        """Check and reserve the growth of a change before it is logged. Raises FsError; call `end` if it is logged."""
        # Changes with `at_ns` never wait for headroom. Without this check, a restricted client that never had a lease could set
        # `at_ns` to skip that wait.
        if request.at_ns and not (session.has_leased and kind in footprint.JOURNALED):
            raise FsError(errno.EINVAL, f"{kind} claims to come from a journal, but no lease can have covered it")
        message, is_limited = getattr(request, kind), session.volume not in self._unlimited
        size = stated_bytes(kind, message)
        try:
            if is_limited and size and not (subtree.is_whole or request.accepted) and footprint.inodes(kind, message):
                self._require_quota(subtree, kind, message, size)
            if is_limited and request.at_ns:
                owners = [] if session.volume in self._owners_unlimited else footprint.owners(self._txn, kind, message)
                if kind == "setattr" and owners and (inode := footprint.find(self._txn, message.ino)):
                    size = footprint.transferred_bytes(inode, message)
                changes = footprint.count(kind, message)
                self._take_window(session.id, subtree, request, size, changes, owner_scope(session.volume, owners))
            if size > STEP_BYTES:
                self._take_step(session, request.seq, size)
        except CorruptState:
            return  # applying the change will report the corruption

    def window_cost(self, session: LiveSession, request: meta_pb2.Request, kind: str) -> int:
        """Return how much of its journal's window a change takes, without reserving that. Raises FsError, CorruptState."""
        if session.volume in self._unlimited:
            return 0
        message = getattr(request, kind)
        if session.volume not in self._owners_unlimited:
            owners = owner_scope(session.volume, footprint.owners(self._txn, kind, message))
            if not self._table.headroom.reserved(session.id) >= set(owners):
                raise FsError(errno.EDQUOT, _UNRESERVED)
        return footprint.CHANGE_BYTES + stated_bytes(kind, message)

    def end(self, session: int, volume: int, seq: int, *, answered: bool) -> None:
        """Release what `begin` has reserved for a change. `answered` is false if the change got no result."""
        if self._steps:
            adjust(self._steps_bytes, volume, -self._steps.pop((session, seq), 0))
        if (window := self._windows.get(session)) is not None:
            cost, changes = window.pending.pop(seq, (0, 0))
            window.pending_bytes -= cost
            window.pending_changes -= changes
            # Normally an answer frees its part of the window. Once all of the session's leases are recalled, it must not.
            # Otherwise a mount that ignores the recall could refill its window again and again, with the headroom of others.
            if answered and not self._table.may_use_leases(session):
                window.spent_bytes += cost

    def note_lease(self, session: LiveSession) -> None:
        """Record that the session gets a lease, and with it headroom for a whole window."""
        session.has_leased = True
        if session.id in self._windows:
            self._windows[session.id].spent_bytes = 0

    def drop_session(self, session: int) -> None:
        self._windows.pop(session, None)

    def _used_bytes(self, volume: int) -> int:
        (used, _), _ = ledger(self._txn, volume)
        return used

    def _take_window(
        self, session: int, subtree: Subtree, request: meta_pb2.Request, size: int, changes: int, owners: Scope
    ) -> None:
        """Charge a change to its journal's window. Raises FsError if it needs headroom that is kept for others.

        A journal may exceed its window as long as there is headroom, because a late journal may have been written before the
        limit was set. Likewise, a recalled journal may charge users and groups that its mount has not reserved, because it may
        have been written before the first user or group quota was set.
        """
        window, table, seq = self._windows[session], self._table, request.seq
        # Do not charge a resent change twice, or an honest mount could exceed its window.
        if seq in window.pending or machine.find_result(self._txn, session, seq) is not None:
            return
        is_reserved = table.headroom.reserved(session) >= set(owners)
        if table.may_use_leases(session) and not is_reserved:
            raise FsError(errno.EDQUOT, _UNRESERVED)
        if not window.pending:
            window.owners.clear()
        if len(window.owners) > 2 * OWNERS_MAX:
            raise FsError(errno.EDQUOT, "the journal charges too many users and groups")
        window.owners.update(owners)
        cost = size + changes * footprint.CHANGE_BYTES
        pending_bytes = window.pending_bytes + cost
        pending_changes = window.pending_changes + changes
        exceeds = pending_bytes + window.spent_bytes > footprint.WINDOW_BYTES
        # Headroom is kept only for a current leaseholder that stays within its window and its reserved owners. In every other
        # case, the change may use headroom that other leaseholders rely on.
        if exceeds or not (is_reserved and table.count(session)):
            scope = (*table.headroom.scope(subtree.volume, (subtree.top,)), *window.owners)
            others = table.headroom.displaced(scope, pending_bytes, pending_changes) - {session}
            # The core ignores the space that snapshots retain when it checks a journal's change against a quota. So this check
            # must keep a journal that exceeds its window from using quota that snapshots already occupy.
            is_bound = exceeds and not request.accepted
            if is_bound and (others or table.headroom.is_taken_by_snapshots(scope, pending_bytes, pending_changes)):
                # The cost of a chown may be overestimated while other changes are pending, so let the mount retry first.
                code = errno.EAGAIN if window.owners and window.pending else errno.ENOSPC
                raise FsError(code, "the journal exceeds its window, and other mounts or snapshots need the headroom")
            # The change cannot wait, so recall the displaced leaseholders in the background.
            table.wait([(other, EVERYTHING) for other in others])
        window.pending[seq] = cost, changes
        window.pending_bytes = pending_bytes
        window.pending_changes = pending_changes

    def _take_step(self, session: LiveSession, seq: int, size: int) -> None:
        """Reserve space for a change that adds more than STEP_BYTES.

        Raises ENOSPC if the volume would exceed twice VAST_BYTES.
        """
        if (session.id, seq) in self._steps:
            return
        if self._used_bytes(session.volume) + self._steps_bytes[session.volume] + size > 2 * VAST_BYTES:
            self.end(session.id, session.volume, seq, answered=False)  # the window may have been charged
            raise FsError(errno.ENOSPC, f"the volume is too full to allocate more than {STEP_BYTES} bytes at once")
        self._steps[session.id, seq] = size
        self._steps_bytes[session.volume] += size

    def _require_quota(self, subtree: Subtree, kind: str, message: Any, size: int) -> None:
        """Raise EDQUOT if a removed but open file would outgrow the quota of the grant's directory.

        Such a file could otherwise use up the headroom of leaseholders. The check allows twice the quota, because all `size`
        bytes may be overwrites. A fallocate is checked for every file, because the file's removal may already be in flight.
        """
        txn = self._txn
        inode = footprint.find(txn, footprint.inodes(kind, message)[-1])
        is_removed = inode is not None and not subtree.contains(inode) and reads.is_removed(txn, inode)
        if not (is_removed or kind == "fallocate") or txn.get(keys.tree(subtree.top)) is None:
            return
        file_bytes = bytes_of(inode) if inode is not None else 0
        for _, account in quotas.above(txn, subtree.top):
            limit = account.limits.bytes if account.limits is not None else 0
            if limit and (
                (is_removed and file_bytes + size > 2 * limit) or (kind == "fallocate" and size > max(limit, file_bytes))
            ):
                raise FsError(errno.EDQUOT, f"the file would exceed the quota of the grant's directory, {limit} bytes")
