"""Lists and restores removed files, for the commands and the dashboard. The leader does the work (metaserver/admin/trash/)."""

from __future__ import annotations

import errno
import os
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from keelfs.base.errors import ClientError
from keelfs.base.wording import counted
from keelfs.core.inode.protection import Losses
from keelfs.protos import admin_pb2

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

_PAGE: Final = 1000
_WARNED_MAX: Final = 20


class TrashCalls(Protocol):
    """The calls of an administrator, or of a session. They raise ClientError."""

    def recent_trash(self, request: admin_pb2.RecentTrashRequest) -> admin_pb2.RecentTrashReply: ...

    def restore_removed(self, request: admin_pb2.RestoreRemovedRequest) -> admin_pb2.RestoreRemovedReply: ...


class Choices(NamedTuple):
    """How a user asks for another directory, and for another name."""

    to: str
    name: str


def page(calls: TrashCalls, request: admin_pb2.RecentTrashRequest) -> admin_pb2.RecentTrashReply:
    reply = calls.recent_trash(request)
    if not all(entry.ino for entry in reply.entries):  # such a server has ignored a part of the request
        raise ClientError("the server runs an older release; upgrade it, or use the command of its release")
    return reply


def pages(calls: TrashCalls, request: admin_pb2.RecentTrashRequest) -> Iterator[admin_pb2.RecentTrashReply]:
    request.limit = _PAGE
    while True:
        yield (reply := page(calls, request))
        if not reply.next:
            return
        request.start[:] = reply.next


def former_path(entry: admin_pb2.RecentlyRemoved) -> bytes:
    """Return the path from the volume's root, without a leading slash."""
    return (entry.directory + b"/" + entry.name).lstrip(b"/")


def summary(reply: admin_pb2.RestoreRemovedReply) -> str:
    return f"{counted(reply.restored, 'file or directory is', 'files and directories are')} restored"


def failure_text(reply: admin_pb2.RestoreRemovedReply, choices: Choices) -> str:
    """Say why a restore has failed, and what to do."""
    failure = reply.failure
    elsewhere = f"restore to another directory with {choices.to}"
    reason = {
        errno.EEXIST: f"{failure.detail or 'the name is in use'}; {elsewhere}, or under another name with {choices.name}",
        errno.ENOENT: f"its directory no longer exists; {elsewhere}",
        errno.EDQUOT: f"it would exceed a quota; free some space, restore less, or {elsewhere}",
        errno.EACCES: f"{failure.detail}; {elsewhere}",
        errno.EPERM: f"{failure.detail}; {elsewhere}",
    }.get(failure.errno, failure.detail or os.strerror(failure.errno))
    state = f"{summary(reply)}, and the rest is still in the trash" if reply.restored else "Nothing has changed"
    return f"cannot restore {os.fsdecode(failure.path)}: {reason}. {state}"


def _each(paths: Sequence[bytes], count: int, text: str) -> list[str]:
    lines = [f"{os.fsdecode(path)} {text}" for path in paths[:_WARNED_MAX]]
    return lines + [f"the same holds for {count - len(lines):,} more"] * (count > len(lines))


def warnings(reply: admin_pb2.RestoreRemovedReply) -> list[str]:
    """Say what a restore has left in the trash, and how its files differ from the removed ones."""
    lines = _each(reply.skipped_paths, reply.skipped, "exists, so its removed version stays in the trash")
    lost = "was a hard link, and cannot be made again; if its file has another name, restore or copy that"
    lines += _each(reply.lost_link_paths, reply.lost_links, lost)
    if reply.may_lack_links:
        lines.append("the changelog lacks some of these removals, so hard links may be missing")
    if reply.is_incomplete:
        lines.append(
            "this leaves out any files of other users that you cannot reach, or whose directories have other permissions than "
            "at their removal; their owners or root can restore them"
        )
    return lines + Losses().add_encoded(reply.losses, b"").lines()
