"""The errors of `raft`, classified by what the caller may conclude about its proposal."""

from __future__ import annotations


class ReplicationError(Exception):
    """Base class of all errors that `raft` raises to its callers."""


class NotLeader(ReplicationError):
    """This node is not the leader, and nothing was logged. `hint` is the leader's address, or None if it is unknown."""

    def __init__(self, hint: str | None) -> None:
        super().__init__(f"not the leader; leader: {hint or 'unknown'}")
        self.hint = hint


class Refused(ReplicationError):
    """The log cannot accept the entry now, and nothing was logged. `errno` gives the reason (ENOSPC, EFBIG, EAGAIN)."""

    def __init__(self, errno: int, reason: str) -> None:
        super().__init__(reason)
        self.errno = errno
        self.reason = reason


class OutcomeUnknown(ReplicationError):
    """The entry may or may not take effect. Retry it with the same identifier, so that a duplicate is recognized."""


class Stopped(OutcomeUnknown):
    """The replicator is shutting down or failed; `reason` says why."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class LogCorrupt(ReplicationError):
    """The log on disk is damaged before its end, so it is not a torn tail. The node must not start on it."""


class Diverged(ReplicationError):
    """This node's state or log contradicts the cluster's, or can no longer be read. It must not continue: remove the node and
    add it again."""


class StateWrong(Diverged):
    """This node's state differs from the majority's at the same index. The data on this disk must not be used again."""
