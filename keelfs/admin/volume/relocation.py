"""`keelfs volume move`: begins a volume's move to another Raft group, and waits for it. The servers do all the work."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.core.cluster.moves import Phase
from keelfs.protos import admin_pb2
from keelfs.rpc.admin_client import AdminClient

_POLL_S: Final = 0.1
_REPORT_S: Final = 5.0
_AT_REST: Final = Phase.HERE.word
_ARRIVED: Final = Phase.ARRIVED.word


def destination(status: admin_pb2.MoveStatus) -> int:
    """Return the Raft group to which the volume is moving, or 0 if it is not leaving its group."""
    return status.other_group if status.phase in (Phase.COPYING.word, Phase.PAUSED.word) else 0


def move(
    client: AdminClient, name: str, group: int, say: Callable[[str], None], *, force: bool = False, replace_copy: bool = False
) -> None:
    """Move a volume to `group`, and wait until its previous group has dropped it. Calling again resumes the move.

    `force` allows a move to a group with fewer mirrors. `replace_copy` first removes an outdated copy in that group. Raises
    ClientError if the move is refused or aborted.
    """
    if (status := client.move_status(name)).phase == _ARRIVED:
        status = _wait(client, name, status, say)
    if not force and group not in (status.group, destination(status)):
        _require_mirrors(client, name, group)
    status = _wait(client, name, client.move_volume(name, group, replace_copy=replace_copy), say)
    if status.group != group:
        reason = status.aborted or "another command has moved it"
        raise ClientError(f"volume {name} is in Raft group {status.group}, because the move was aborted: {reason}")


def await_arrival(client: AdminClient, name: str, group: int, say: Callable[[str], None]) -> None:
    """Wait until a volume that is on its way to this group has arrived, or the move is aborted. Raises ClientError."""
    if destination(status := client.move_status(name)) == group:
        _wait(client, name, status, say)


def rests_in(client: AdminClient, name: str, group: int) -> bool:
    """Whether the volume is in this group (any group for 0), and is not moving. Raises ClientError."""
    status = client.move_status(name)
    return status.phase == _AT_REST and group in (0, status.group)


def _require_mirrors(client: AdminClient, name: str, group: int) -> None:
    """Raise ClientError if a mirror lacks the target group: it would drop the volume, and the copies of its data."""
    sites = {mirror.site for mirror in client.of_volume(name).mirrors()}
    if sites and sites - {mirror.site for mirror in client.of_group(group).mirrors()}:
        raise ClientError(
            f"a mirror would lose volume {name}, because it does not follow Raft group {group}; see `keelfs mirror list`. Wait "
            "for the mirror, forget it, or move the volume with --force"
        )


def abort(client: AdminClient, name: str, *, force: bool) -> int:
    """Abort a move, and return the group that has the volume. Raises ClientError if it is too late.

    With `force`, a move that cannot be aborted is completed at the target, without waiting for the source group.
    """
    while (status := client.abort_move(name, force=force)).phase not in (_AT_REST, _ARRIVED):
        time.sleep(_POLL_S)  # repeat the request, because a new leader would not know of it
    if status.phase == _ARRIVED:
        raise ClientError(
            f"volume {name} is in Raft group {status.group} already, and the move ends by itself. If group "
            f"{status.other_group} is lost for good, add --force"
        )
    return status.group


def _wait(client: AdminClient, name: str, status: admin_pb2.MoveStatus, say: Callable[[str], None]) -> admin_pb2.MoveStatus:
    report_s = time.monotonic() + _REPORT_S
    while status.phase != _AT_REST:
        if time.monotonic() >= report_s:
            say(_progress(status))
            report_s = time.monotonic() + _REPORT_S
        time.sleep(_POLL_S)
        try:
            status = client.move_status(name)
        except ClientError as error:
            message = f"{error}. The servers continue the move; repeat the command to follow it"
            raise ClientError(message, exit_code=error.exit_code) from error
    return status


def _progress(status: admin_pb2.MoveStatus) -> str:
    if status.phase == _ARRIVED:
        return (
            f"Raft group {status.group} serves the volume; waiting for group {status.other_group} to drop it, and for the "
            "mirrors and backups of both. If this lasts, see `keelfs status` and `keelfs mirror list`"
        )
    copied = f"{status.keys_sent:,} keys copied to Raft group {status.other_group}"
    return f"{copied}; waiting: {status.trouble}" if status.trouble else copied
