"""Checks whether a directory's files match (state, log, base file, term and vote), and finds the repair for an interrupted
step.

A power loss leaves one of a few combinations; `match` returns what completes or undoes the interrupted step. Any other
combination means that a disk lost acknowledged writes, or that files of different copies were mixed. A node that continued from
there could vote twice, or help to commit entries that contradict what it had acknowledged. So it is refused, and nothing on the
disk is changed.

Pure. raft_log.py performs the steps.
"""

from __future__ import annotations

from dataclasses import dataclass

from keelfs.raft.errors import LogCorrupt
from keelfs.raft.log.base import LogBase
from keelfs.raft.log.hard_state import HardState

_ADVICE = "Remove this node from the cluster, and add it again with an empty directory"
_SINGLE_ADVICE = "Restore files that belong together; to go on with the state alone, move the wal directory away"


@dataclass(frozen=True, slots=True)
class FoundFiles:
    directory: str  # for messages
    state_index: int  # the state holds every entry up to here
    first: int  # of the log; last + 1 when it is empty
    last: int
    last_term: int  # of the entry before `first` when it is empty
    hard_state: HardState
    base: LogBase | None
    pending_term: int | None = None  # the log's term at the index of base.pending, None when unknown


@dataclass(frozen=True, slots=True)
class RepairSteps:
    """The repair steps, in this order."""

    reset: tuple[int, int] | None = None  # the log continues after this index and term
    base: LogBase | None = None  # replace the base file by this


def match(found: FoundFiles) -> RepairSteps:
    """Plan the repairs that make the log's files agree with each other and with the state. Raises LogCorrupt."""
    applied = found.state_index
    reset, base = _reset(found), _base(found)
    last, last_term = reset or (found.last, found.last_term)
    is_single = found.base is not None and found.base.membership.is_single
    advice = _SINGLE_ADVICE if is_single else _ADVICE
    if found.first > applied + 1:
        raise LogCorrupt(
            f"{found.directory}: the state holds entries up to {applied}, the log begins with {found.first}: those between are "
            f"missing. {advice}"
        )
    if last < applied:
        raise LogCorrupt(
            f"{found.directory}: the state holds entries up to {applied}, the log ends with {last} although it was "
            f"synced first: the disk lost acknowledged writes, or the log is an old copy. {advice}"
        )
    if last_term > found.hard_state.term:  # a term is saved before the log gets an entry of it
        advice = "Delete only the file hard_state, which a single server can rebuild" if is_single else _ADVICE
        raise LogCorrupt(
            f"{found.directory}: the log has an entry of term {last_term}, but the last term that was saved with a vote is "
            f"{found.hard_state.term}: that file is an old copy or a new one, and votes may be forgotten. {advice}"
        )
    return RepairSteps(reset, base)


def _reset(found: FoundFiles) -> tuple[int, int] | None:
    base = found.base
    if base is None:
        return None
    if base.membership.is_single and found.last == 0 and found.state_index:
        return found.state_index, found.hard_state.term  # a damaged log was moved away, and no other node could replace it
    pending = base.pending
    if pending is None or pending.index != found.state_index or pending.term == found.pending_term:
        return None  # not installed, or the log agrees with the state image, so its later entries stay valid
    return pending.index, pending.term


def _base(found: FoundFiles) -> LogBase | None:
    """The base file without the pending installation, which is complete or never happened."""
    base = found.base
    if base is None or base.pending is None:
        return None
    return LogBase(base.pending.membership if base.pending.index == found.state_index else base.membership)
