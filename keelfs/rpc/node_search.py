"""Chooses the nodes at which one call of Watch is tried, and the error to report if none of them can serve it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.protocol import cursors
from keelfs.protocol.cursors import Refusal, WatchRefused
from keelfs.protos import changelog_pb2

_NODES_MAX: Final = 64
#: The refusals after which another node may do better, the most telling first. None stands for a node that is unavailable,
#: which may pass.
_RANKS: Final = (
    Refusal.TRIMMED,
    Refusal.OTHER_HISTORY,
    Refusal.DAMAGED,
    Refusal.TOO_MANY_READERS,
    None,
    Refusal.REPLACED,
    Refusal.HALTED,
    Refusal.NO_CHANGELOG,
)


class NodeSearch:
    """Tries the reader's own nodes, and then those that they name. `request` continues after the last message."""

    def __init__(self, addresses: Iterable[str], request: changelog_pb2.WatchRequest) -> None:
        self._own = tuple(addresses)
        self._nodes = list(self._own)
        self._tried = 0
        self._errors: list[ClientError] = []
        self._has_message = False
        self._has_advanced = False
        self.request = changelog_pb2.WatchRequest()
        self.request.CopyFrom(request)

    def next_node(self) -> str:
        """Return the next node to try, or ""."""
        if self._has_advanced:  # the earlier refusals were about an earlier cursor
            self._tried, self._errors = 0, []
        self._has_message = self._has_advanced = False
        self._tried += 1
        return self._nodes[self._tried - 1] if self._tried <= len(self._nodes) else ""

    def note_message(self, message: changelog_pb2.Changes) -> None:
        if message.cursor:
            self._has_advanced |= self._has_message and message.cursor != self.request.cursor
            self.request.cursor, self.request.from_now = message.cursor, False
        self._has_message = True

    def is_done_at(self, node: str) -> bool:
        """Whether the end of a node's stream ends the call. Another site may lag, so an own node must have the last word."""
        return node in self._own

    def note_failure(self, node: str, error: ClientError, named: Iterable[str]) -> None:
        """Note a node's error, and the other nodes that it names. Raises the error if no other node can do better."""
        if self.request.until and self._has_message:
            raise error  # a range of indexes has no cursor
        if isinstance(error, WatchRefused):
            if error.reason not in _RANKS:
                raise error
        elif self._has_message:
            raise error
        elif node not in self._own:
            return  # the reader may have no access there
        elif error.errno and error.exit_code != ExitCode.UNAVAILABLE:
            raise error
        self._errors.append(error)
        if not self.request.until:  # indexes differ between sites
            self._nodes = list(dict.fromkeys([*self._nodes, *named]))[:_NODES_MAX]

    def best_error(self) -> ClientError:
        """Return the most telling error. Of the nodes that lack the changes, this is the one that has the most."""
        best = min(self._errors, key=_rank)
        if isinstance(best, WatchRefused) and best.reason in (Refusal.TRIMMED, Refusal.DAMAGED):
            best.is_provisional = any(
                error.exit_code == ExitCode.UNAVAILABLE and not isinstance(error, WatchRefused) for error in self._errors
            )
        return best


def _rank(error: ClientError) -> tuple[int, int]:
    if not isinstance(error, WatchRefused):
        return _RANKS.index(None), 0
    count = cursors.decode(error.cursor).position.count if error.cursor else 0
    return _RANKS.index(error.reason), count
