"""The durable data of a cluster node: log, term and vote, membership.

Built on the write-ahead log (wal.py), the hard state (hard_state.py) and the base file (base.py). Used by one thread. Rules:
- The node reports only what a power loss cannot undo: `save_vote` is durable on return, entries are durable after `sync`.
  An entry is accepted only when its term is saved, so the log never has a newer term than the hard state.
- The term never decreases, and a vote within a term never changes.
- The newest membership in the log is in force, committed or not (Raft thesis, section 4.1); truncating the log restores the
  previous one. A membership is saved in the base file before the entry that set it is trimmed.
- The commit index is never stored. A node learns it from the leader, or by committing an entry as the leader (hazard E9 in
  docs/internals/raft.md).
- Entries that the state holds durably may be trimmed, but the last `retain_bytes` stay, so that a follower that was away for a
  while needs no state image.

replication.py decides which entries to accept or truncate, and matching.py checks at startup that the files are consistent.
"""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter

from keelfs.base import pods
from keelfs.base.log import get_logger
from keelfs.raft import membership as members
from keelfs.raft.errors import LogCorrupt, Refused, Stopped
from keelfs.raft.log.base import BaseFile, Installation, LogBase
from keelfs.raft.log.disk import Disk, RealDisk
from keelfs.raft.log.hard_state import HardState, HardStateFile
from keelfs.raft.log.identity import NodeIdentity, load_identity
from keelfs.raft.log.matching import FileSummary, match
from keelfs.raft.log.record import MEMBERSHIP, LogEntry
from keelfs.raft.log.reserve import Reserve
from keelfs.raft.log.spares import Housekeeper
from keelfs.raft.log.tail import Tail
from keelfs.raft.log.terms import TermIndex
from keelfs.raft.log.wal import Wal, WalOptions
from keelfs.raft.membership import Membership

WAL_NAME = "wal"
#: This much log is retained even on a full disk. Some follower is always a little behind, and would otherwise need a state
#: image, for which there is no space.
_RETAIN_BYTES_MIN = 1 << 20

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class RaftLogOptions:
    wal: WalOptions = field(default_factory=WalOptions)
    tail_bytes: int = 32 << 20  # memory for the newest entries
    retain_bytes: int = 128 << 20  # entries kept in the log although the state holds them


class RaftLog:
    """A node's log. Invariant: base_index <= durable_index <= last_index.

    base_index      the entry before the first. It is committed, and the state holds it durably. It only grows
    durable_index   the last entry that survives a power loss. It decreases only through `truncate_after` and `reset`
    last_index      the last appended entry. A full disk rolls it back to durable_index

    The terms of the entries never decrease, and none exceeds `term`.
    """

    def __init__(self, directory: str, options: RaftLogOptions, disk: Disk, lock_fd: int) -> None:
        """Use `RaftLog.open`."""
        self._directory = directory
        self._options = options
        self._disk = disk
        self._lock_fd = lock_fd
        self._wal: Wal
        self._hard_state: HardStateFile
        self._base: BaseFile
        self._tail: Tail
        self._terms: TermIndex
        self._last = 0
        # Sorted by index, and never empty. The first is the membership in effect at the base, or a newer one from the base
        # file. The others come from log entries.
        self._memberships: list[Membership] = []

    # -- lifecycle -----------------------------------------------------------------------------------------------------------

    @classmethod
    def open(
        cls,
        directory: str | os.PathLike[str],
        options: RaftLogOptions | None = None,
        *,
        disk: Disk | None = None,
        identity: NodeIdentity,
        state_index: int,
        housekeeper: Housekeeper | None = None,
    ) -> RaftLog:
        """Lock the directory, recover the log, and complete any step that a crash has interrupted.

        `state_index` is the last entry that the state holds durably.

        Raises LogCorrupt when the files do not match, Stopped or Refused when a repair fails, and OSError (EBUSY when another
        process has the directory).
        """
        disk = disk or RealDisk()
        path = os.fspath(directory)
        disk.make_directory(path)
        raft_log = cls(path, options or RaftLogOptions(), disk, disk.lock(path))
        try:
            raft_log._load(identity, state_index, housekeeper)
        except BaseException:
            disk.close(raft_log._lock_fd)
            raise
        return raft_log

    def _load(self, identity: NodeIdentity, state_index: int, housekeeper: Housekeeper | None) -> None:
        disk, path = self._disk, self._directory
        if load_identity(disk, path) not in (None, identity):
            raise LogCorrupt(f"{path}: identity.json is not that of node {identity.node_id}; it changed during the start")
        reserve = Reserve(disk, path)
        self._base = BaseFile(disk, path, reserve)
        # The base file is created after the hard state. So if the base file exists and the hard state does not, the hard state
        # was lost. Starting with an empty one could make this node vote twice (hazard E8).
        self._hard_state = HardStateFile(disk, path, must_exist=self._base.exists, reserve=reserve)
        self._wal = wal = Wal.open(
            os.path.join(path, WAL_NAME), self._options.wal, disk=disk, owner=identity.owner, housekeeper=housekeeper
        )
        try:
            self._terms = _terms(wal, path)
            self._repair(state_index)
            self._last = wal.last_index
            self._tail = Tail(self._options.tail_bytes, self._last + 1)
            self._memberships = self._read_memberships()
            self._assert_invariants()
        except BaseException:
            wal.close()
            raise

    def _repair(self, state_index: int) -> None:
        wal = self._wal
        base = self._base.value if self._base.exists else None
        pending = base.pending if base else None
        is_in_log = pending is not None and wal.first_index - 1 <= pending.index <= wal.last_index
        repair = match(
            FileSummary(
                self._directory,
                state_index,
                wal.first_index,
                wal.last_index,
                self._terms.last,
                self._hard_state.state,
                base,
                self._terms.at(pending.index) if pending and is_in_log else None,
            )
        )
        # Reset the log before clearing the pending installation, so that the repair can be repeated after another crash.
        if repair.reset:
            wal.reset(*repair.reset)
            self._terms.reset(*repair.reset)
        if repair.base:
            self._base.save(repair.base)

    def _read_memberships(self) -> list[Membership]:
        wal, stored = self._wal, self._base.value.membership
        memberships = [stored]
        for index in wal.memberships_found:
            if max(stored.index, self.base_index) < index <= wal.last_index:
                (entry,) = wal.read(index, index)
                try:
                    memberships.append(members.decode(entry.payload, index))
                except ValueError as error:
                    raise LogCorrupt(f"{self._directory}: the members in entry {index} cannot be read: {error}") from error
        return memberships

    def close(self) -> None:
        """Release files and locks. Unsynced entries are lost. Idempotent."""
        self._wal.close()
        if self._lock_fd >= 0:
            self._disk.close(self._lock_fd)
            self._lock_fd = -1

    # -- term and vote -------------------------------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        return self._hard_state.state.term

    @property
    def voted_for(self) -> str:
        """The node that got this node's vote in `term`; "" for none."""
        return self._hard_state.state.voted_for

    def save_vote(self, term: int, voted_for: str) -> None:
        """Save the term and the vote durably. Raises Stopped; ValueError for a lower term or a second vote."""
        current = self._hard_state.state
        if term < current.term or (term == current.term and current.voted_for not in ("", voted_for)):
            raise ValueError(f"term {term} with a vote for {voted_for!r} would take back {current}")
        if self._lock_fd < 0:
            raise Stopped("the log is closed")
        if (term, voted_for) != current:
            self._hard_state.save(HardState(term, voted_for))

    # -- the log -------------------------------------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """The oldest entry in the log; `last_index + 1` when it is empty."""
        return self._wal.first_index

    #: The last appended entry, durable or not; the base when the log is empty.
    last_index: int = property(attrgetter("_last"))  # type: ignore[assignment]  # read for every entry: no Python call

    @property
    def last_term(self) -> int:
        return self._terms.last

    durable_index: int = property(attrgetter("_wal.durable_index"))  # type: ignore[assignment]

    @property
    def dirty(self) -> bool:
        """Whether there is something to `sync`."""
        return self._last > self._wal.durable_index

    @property
    def unsynced_bytes(self) -> int:
        """The number of bytes that the next `sync` will write."""
        return self._wal.unsynced_bytes

    @property
    def base_index(self) -> int:
        """The index before the first entry: the log no longer has that entry, but knows its term."""
        return self._wal.first_index - 1

    @property
    def base_term(self) -> int:
        return self._terms.at(self.base_index)

    @property
    def size_bytes(self) -> int:
        return self._wal.size_bytes

    def append(self, entries: Sequence[LogEntry]) -> None:
        """Append entries that continue the log, all or none; `sync` makes them durable. Raises Refused, Stopped.

        Raises ValueError if they do not continue the log, if their term has not been saved, or if one is an invalid membership.
        """
        # Validate all entries first, so that an error leaves the log and its in-memory indexes unchanged.
        saved_term = self.term
        term = self._terms.last
        changes = []
        for entry in entries:
            if not term <= entry.term <= saved_term:
                raise ValueError(f"entry {entry.index} of term {entry.term} after one of term {term}, in term {saved_term}")
            term = entry.term
            if entry.kind == MEMBERSHIP:
                changes.append(members.decode(entry.payload, entry.index))
        self._wal.append(entries)
        self._tail.append(entries)
        for entry in entries:
            self._terms.append(entry.index, entry.term)
        self._memberships += changes
        self._last = self._wal.last_index

    def sync(self) -> None:
        """Make all appended entries durable.

        After Refused(ENOSPC), the unsynced entries are gone, and `last_index` equals `durable_index` again. After Stopped, the
        outcome is unknown, and the log must be reopened.
        """
        try:
            self._wal.sync()
        except Refused:
            # The WAL has dropped the entries. Drop them from memory too, or they could still be sent or applied.
            self._truncate_in_memory(self._wal.last_index)
            raise

    def term_at(self, index: int) -> int:
        """The term of an entry or of the base, from memory. Raises ValueError for other indexes."""
        if index == self._last:
            return self._terms.last
        if not self.base_index <= index <= self._last:
            raise ValueError(f"the log has {self.base_index} to {self._last}, not {index}")
        return self._terms.at(index)

    def term_start(self, index: int) -> int:
        """Return the first index with the same term as entry `index`, but no lower than the base. Raises ValueError."""
        self.term_at(index)
        return max(self._terms.start(index), self.base_index)

    def entries(self, first: int, bytes_max: int, last: int | None = None) -> tuple[LogEntry, ...]:
        """Return the entries from `first` to `last`, inclusive, or to the end of the log.

        Returns as many as fit in `bytes_max` of log records, but at least one, unless the range is empty. Recent entries come
        from memory. Reading older ones may raise LogCorrupt or OSError. Raises ValueError if `first` has been trimmed.
        """
        last = self._last if last is None else min(last, self._last)
        if first <= self.base_index:
            raise ValueError(f"entry {first} is not in the log, which begins with {self.first_index}")
        if first > last:
            return ()
        if first >= self._tail.first:
            return self._tail.read(first, last, bytes_max)
        return tuple(self._wal.read(first, last, bytes_max))

    def truncate_after(self, index: int) -> None:
        """Atomically and durably remove all entries after `index`, because they conflict with the leader's.

        Raises Refused, Stopped. Raises ValueError if `index` is below `base_index` or below the index of the membership in the
        base file, because those entries are known to be committed.
        """
        if not max(self.base_index, self._memberships[0].index) <= index <= self._last:
            raise ValueError(f"cannot cut after {index}: the log has {self.first_index} to {self._last}")
        if index < self._last:
            self._wal.truncate_suffix(index)
            self._truncate_in_memory(index)

    def trim(self, index: int, free_bytes: float = math.inf) -> None:
        """Remove old entries up to at most `index`, but keep the newest `retain_bytes` of the log.

        The state must durably hold all entries up to `index`. On a nearly full disk, less log is kept. O(number of segments).
        Raises Stopped.
        """
        retain_bytes = self._options.retain_bytes
        if self._wal.space_low:
            retain_bytes = int(min(retain_bytes, max(free_bytes / 16, _RETAIN_BYTES_MIN)))
        point = self._wal.trim_point(min(index, self.durable_index), retain_bytes)
        if point <= self.base_index:
            return
        # Save the membership before trimming the entry that set it. Otherwise the node would restart with an outdated set of
        # voters.
        membership = self.membership_at(point) if self._memberships[0].index <= point else self._memberships[0]
        if membership != self._base.value.membership:
            try:
                self._base.save(replace(self._base.value, membership=membership))
            except Refused as error:
                log.warning("the log was not trimmed to %d: %s", point, error)
                return
        self._wal.trim(point)
        self._terms.trim(point)
        while len(self._memberships) > 1 and self._memberships[1].index <= point:
            del self._memberships[0]
        self._assert_invariants()

    def drop_up_to(self, index: int) -> None:
        """Remove all entries up to `index`, which the state must hold durably. Raises Refused, Stopped.

        Unlike `trim`, this writes the later entries again, and a crash may lose them. So they must not change anything.
        """
        later = [self.entries(number, 0, number)[0] for number in range(index + 1, self._last + 1)]
        term = self.term_at(index)
        self._base.save(LogBase(self.membership))
        self._wal.reset(index, term)
        self._terms.reset(index, term)
        self._tail.clear(index + 1)
        self._last, self._memberships = index, [self.membership]
        if later:
            self.append(later)
            self.sync()

    # -- members, images --------------------------------------------------------------------------------------------------

    @property
    def membership(self) -> Membership:
        """The newest membership in the log, committed or not; otherwise the one in the base file."""
        return self._memberships[-1]

    def membership_at(self, index: int) -> Membership:
        """The membership in force after entry `index`. Raises ValueError for an index that is too old."""
        for membership in reversed(self._memberships):
            if membership.index <= index:
                return membership
        raise ValueError(f"the members at entry {index} are no longer known, those at {self._memberships[0].index} are")

    def prepare_reset(self, index: int, term: int, membership: Membership) -> None:
        """Durably record that a state image taken at `index` is about to replace the state.

        This must return before StateMachine.install begins, so that a crash at any moment can be distinguished from damage.
        Raises Refused, Stopped.
        """
        if not (index >= 1 and term <= self.term and membership.index <= index):
            raise ValueError(f"a state image at {index} of term {term} with members of {membership.index}, in term {self.term}")
        if index < max(self.base_index, self._memberships[0].index):
            raise ValueError(f"a state image at {index} is older than the log, which begins with {self.first_index}")
        self._base.save(replace(self._base.value, pending=Installation(index, term, membership)))

    def cancel_reset(self) -> None:
        """Forget the pending installation of a state image; the old state stays. Raises Refused, Stopped."""
        if self._base.value.pending is not None:
            self._base.save(replace(self._base.value, pending=None))

    def reset(self, index: int, term: int, membership: Membership) -> None:
        """Make the log continue after a state image that has replaced the state. Durable on return.

        If the log has the image's last entry, the entries after it stay (Raft, section 7): they may have been acknowledged.
        Raises Refused (the reset is then incomplete, and the call must be repeated) and Stopped.
        """
        if self._base.value.pending != Installation(index, term, membership):
            self.prepare_reset(index, term, membership)
        agrees = self.base_index <= index <= self.durable_index and self._terms.at(index) == term
        if not agrees:
            self._wal.reset(index, term)
            self._terms.reset(index, term)
            self._tail.clear(index + 1)
            self._last = index
        later = [logged for logged in self._memberships if logged.index > index] if agrees else []
        # Clear the record of the pending installation last. If the node crashes before this point, recovery needs that record
        # to finish the reset.
        self._base.save(LogBase(membership))
        self._memberships = [membership, *later]
        self._assert_invariants()

    def _truncate_in_memory(self, index: int) -> None:
        self._tail.truncate(index)
        self._terms.truncate(index)
        while self._memberships[-1].index > index and len(self._memberships) > 1:
            del self._memberships[-1]
        self._last = index
        self._assert_invariants()

    def _assert_invariants(self) -> None:
        """Assert the invariants, after every step that removes entries. `append` checks its arguments instead."""
        assert self.base_index <= self.durable_index <= self._last == self._wal.last_index
        assert self._tail.first <= self._last + 1, "the tail has no gap before the next entry"
        assert self.base_term <= self.last_term <= self.term


def _terms(wal: Wal, directory: str) -> TermIndex:
    terms = TermIndex(wal.first_index - 1, wal.term_at(wal.first_index - 1))
    for index, term in wal.terms_found:
        if term < terms.last:
            raise LogCorrupt(
                f"{directory}: entry {index} has term {term} after term {terms.last}: the log is damaged; {pods.replace_node()}"
            )
        terms.append(index, term)
    return terms
