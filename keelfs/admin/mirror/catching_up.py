"""Waits until a mirror has caught up.

Each Raft group has a fixed goal, the source's position when it was asked, so the wait also ends while the source stays busy.
"""

from __future__ import annotations

import errno
import re
import time
from typing import TYPE_CHECKING, Final

from keelfs.admin.mirror import mirrored_groups
from keelfs.admin.node.mirror_health import pending_text
from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from keelfs.protos.changelog_pb2 import MirrorStatusReply
    from keelfs.rpc.admin_client import AdminClient

_POLL_S: Final = 0.5
#: An obstacle of which only the numbers change is named again after this long.
_REPORT_S: Final = 30.0
#: The source gets this long to answer even at the end of the wait, so that a timeout of 0 checks once.
_ANSWER_MIN_S: Final = 3.0


def wait(connect: Callable[[], AbstractContextManager[AdminClient]], timeout_s: float, *, asks_source: bool) -> None:
    """Wait until a mirror has all changes that its source had acknowledged, and their data if it has a store of its own.

    Without `asks_source`, only the changes that the mirror has received count. Says what it waits for. Raises ClientError.
    """
    goals = _Goals(time.monotonic() + timeout_s, asks_source)
    reported_kind, reported_s = "", 0.0
    while True:
        # Connect anew each time, because a server's first start creates the certificates for it.
        with connect() as client:
            try:
                lack, exit_code = goals.lack(client), ExitCode.PARTIAL
            except ClientError as error:
                if error.exit_code != ExitCode.UNAVAILABLE:
                    raise
                lack, exit_code = str(error), ExitCode.UNAVAILABLE  # it may be starting, or electing a leader
        if not lack:
            return
        if time.monotonic() >= goals.deadline_s:
            raise ClientError(f"the mirror has not caught up in {timeout_s:g} s: {lack}", exit_code=exit_code)
        kind = re.sub(r"[\d.,]+", "", lack)
        if kind != reported_kind or time.monotonic() >= reported_s + _REPORT_S:
            reported_kind, reported_s = kind, time.monotonic()
            say(f"waiting: {lack}")
        time.sleep(_POLL_S)


class _Goals:
    def __init__(self, deadline_s: float, asks_source: bool) -> None:
        self.deadline_s: Final = deadline_s
        self._asks_source = asks_source
        self._goals: dict[tuple[int, str], int] = {}  # by group and source, because a new owner has other indexes

    def lack(self, client: AdminClient) -> str:
        """Return what the mirror still lacks, or "". Raises ClientError."""
        statuses = mirrored_groups.group_statuses(client)
        lacks = [
            f"in Raft group {group}, {lack}" if len(statuses) > 1 else lack
            for group, status in statuses.items()
            if not isinstance(status, ClientError) and (lack := self._lack_of(client, group, status))
        ]
        return next(iter([*lacks, *mirrored_groups.gaps(statuses)]), "")

    def _lack_of(self, client: AdminClient, group: int, status: MirrorStatusReply) -> str:
        if status.handing_over:
            return "it is paused for a switchover"
        if not status.is_mirror:
            raise ClientError("this cluster is not a mirror; give the address of one", exit_code=ExitCode.USAGE)
        if status.needs_copy and self._asks_source:
            raise ClientError(f"the mirror cannot catch up: {status.trouble}")
        if (key := (group, status.source_cluster)) not in self._goals:
            try:
                self._goals[key] = self._ask_source(client.of_group(group)) if self._asks_source else status.index
            except ClientError as error:
                if error.errno != errno.EAGAIN and error.exit_code != ExitCode.UNAVAILABLE:
                    raise
                return f"{error}. To wait only for the data of the changes that have arrived, add --received"
        return _lack_at(status, self._goals[key])

    def _ask_source(self, client: AdminClient) -> int:
        return client.owner_position(max(self.deadline_s - time.monotonic(), _ANSWER_MIN_S))


def _lack_at(status: MirrorStatusReply, goal: int) -> str:
    """Return what a Raft group lacks of the source's changes up to the index `goal`, or ""."""
    if status.index < goal:
        return f"it has the changes up to index {status.index} of {goal}" + f" ({status.trouble})" * bool(status.trouble)
    if not status.store or (status.data_index >= max(goal, 1) and not status.data_incomplete):
        return ""
    if status.lost_blocks:
        return "its store lacks blocks that are missing or damaged in the source's store; see `keelfs mirror missing`"
    pending = f"pending: {pending_text(status.pending_bytes, is_known=status.pending_known)}"
    return f"its store lacks data ({status.data_trouble or pending})"
