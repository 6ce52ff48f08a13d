"""Checks at startup that a node's state, log, base file (base.py) and hard state are consistent, and plans any repair.

A power loss can leave the files in only a few combinations. For these, `match` returns the steps that complete or undo the
interrupted operation. Any other combination means that a disk lost acknowledged writes, or that files of different copies were
mixed. A node that ran on such files could vote twice, or help to commit entries that contradict what it had acknowledged. So
the node refuses to start, and nothing on the disk is changed.

Pure. raft_log.py performs the steps.
"""

from __future__ import annotations

from dataclasses import dataclass

from keelfs.base import pods
from keelfs.raft.errors import LogCorrupt
from keelfs.raft.log.base import LogBase
from keelfs.raft.log.hard_state import HardState

_ADVICE = f"To repair the cluster, {pods.replace_node()}"
_SINGLE_ADVICE = "Restore files that belong together; to go on with the state alone, move the wal directory away"


@dataclass(frozen=True, slots=True)
class FileSummary:
    directory: str  # for messages
    state_index: int  # the state holds every entry up to here
    first: int  # the log's first index; last + 1 if the log is empty
    last: int
    last_term: int  # the last entry's term; if the log is empty, that of the entry before `first`
    hard_state: HardState
    base: LogBase | None
    pending_term: int | None = None  # the log's term at the index of the image that was being installed; None if unknown


@dataclass(frozen=True, slots=True)
class RepairSteps:
    """The repair steps, in this order."""

    reset: tuple[int, int] | None = None  # the log continues after this index and term
    base: LogBase | None = None  # replace the base file by this


def match(files: FileSummary) -> RepairSteps:
    """Plan the repairs that make the log's files agree with each other and with the state. Raises LogCorrupt."""
    applied = files.state_index
    reset, base = _reset(files), _base(files)
    last, last_term = reset or (files.last, files.last_term)
    is_single = files.base is not None and files.base.membership.is_single
    advice = _SINGLE_ADVICE if is_single else _ADVICE
    if files.first > applied + 1:
        raise LogCorrupt(
            f"{files.directory}: the state holds entries up to {applied}, the log begins with {files.first}: those between are "
            f"missing. {advice}"
        )
    if last < applied:
        raise LogCorrupt(
            f"{files.directory}: the state holds entries up to {applied}, the log ends with {last} although it was "
            f"synced first: the disk lost acknowledged writes, or the log is an old copy. {advice}"
        )
    if last_term > files.hard_state.term:  # a term is always saved before any of its entries is appended
        advice = "Delete only the file hard_state, which a single server can rebuild" if is_single else _ADVICE
        raise LogCorrupt(
            f"{files.directory}: the log has an entry of term {last_term}, but the last term that was saved with a vote is "
            f"{files.hard_state.term}: that file is an old copy or a new one, and votes may be forgotten. {advice}"
        )
    return RepairSteps(reset, base)


def _reset(files: FileSummary) -> tuple[int, int] | None:
    """Return the (index, term) to which the log must be reset, or None if it needs no reset."""
    base = files.base
    if base is None:
        return None
    if base.membership.is_single and files.last == 0 and files.state_index:
        # The operator has moved a damaged log away. A single server has no peers, so it continues from its state.
        return files.state_index, files.hard_state.term
    pending = base.pending
    if pending is None or pending.index != files.state_index or pending.term == files.pending_term:
        # Either the image was not installed, or the log already matches it, in which case the later entries stay valid.
        return None
    # The node crashed after the image had replaced the state, but before the log was reset.
    return pending.index, pending.term


def _base(files: FileSummary) -> LogBase | None:
    """Return the base file's new content, with the pending installation completed or dropped. None if none is pending."""
    base = files.base
    if base is None or base.pending is None:
        return None
    return LogBase(base.pending.membership if base.pending.index == files.state_index else base.membership)
