"""`keelfs file recall`: bring files back to the store's default class."""

from __future__ import annotations

import time
from contextlib import closing
from typing import Annotated, Final

import typer

from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.wording import counted, size_text
from keelfs.cli.commands.shared_options import AdminOption
from keelfs.config.target import volume_path
from keelfs.protos import admin_pb2
from keelfs.rpc.mount_client import calls_for

_PAUSE_MIN_S: Final = 0.1
_PAUSE_MAX_S: Final = 60.0
#: Each request makes the leader walk the tree, so the command then pauses for this multiple of the request's duration.
_PAUSE_FACTOR: Final = 5


def recall(
    target: Annotated[str, typer.Argument(metavar="PATH", help="A path on a mount, or keel://host[:port]/volume[/path].")],
    wait: Annotated[bool, typer.Option(help="Wait until all data is back, which takes hours for an archive.")] = True,
    admin_at: AdminOption = "",
) -> None:
    """Bring a file or a tree back to the default storage class (experimental).

    The servers continue if you interrupt the command. Repeat it to wait again.
    """
    url, path = volume_path(target)
    request = admin_pb2.RecallFilesRequest(volume=url.volume, path=path)
    reply = _request_recall(target, admin_at, admin_pb2.RecallFilesRequest(volume=url.volume, path=path, check_all=True))
    if reply.junctions:
        say(f"the recall stops at {counted(reply.junctions, 'junction', 'junctions')}; recall the attached volumes separately")
    if reply.links:
        say(f"skipped {counted(reply.links, 'symbolic link', 'symbolic links')}; recall targets outside the tree separately")
    if reply.has_changed:
        say("some files changed meanwhile; if one of them stays unreadable, repeat the command")
    if reply.waiting_bytes:
        say(f"recalling {_amount(reply)}; the servers continue without this command, and an archive takes hours")
        if wait:
            reply = _wait(target, admin_at, request, reply)
    if reply.failed_bytes:
        raise ClientError(f"cannot recall {size_text(reply.failed_bytes)} yet, but the servers keep trying: {reply.failure}")
    if not reply.waiting_bytes and (reply.files or not reply.denied):
        say(f"in the default class: {_amount(reply)}")
    if reply.denied:
        skipped = counted(reply.denied, "file or directory", "files or directories")
        raise ClientError(f"skipped {skipped} that you may not read; ask the owner", exit_code=ExitCode.DENIED)


def _request_recall(target: str, admin_at: str, request: admin_pb2.RecallFilesRequest) -> admin_pb2.RecallFilesReply:
    """Send one request on a new connection, because a mount closes the session of an idle command."""
    with closing(calls_for(target, admin_at)) as client:
        return client.recall_files(request)


def _wait(
    target: str, admin_at: str, request: admin_pb2.RecallFilesRequest, reply: admin_pb2.RecallFilesReply
) -> admin_pb2.RecallFilesReply:
    from keelfs.base.terminal import byte_progress

    pause_s, reported_bytes = _PAUSE_MIN_S, 0
    with byte_progress("recalling", reply.bytes) as advance:
        while reply.waiting_bytes > reply.failed_bytes:
            time.sleep(pause_s)
            began_s, had_failed = time.monotonic(), bool(reply.failure)
            reply = _request_recall(target, admin_at, request)
            if reply.failure and not had_failed and reply.waiting_bytes > reply.failed_bytes:
                say(f"the recall is delayed: {reply.failure}")
            pause_s = max(min(1.5 * pause_s, _PAUSE_MAX_S), _PAUSE_FACTOR * (time.monotonic() - began_s))
            recalled_bytes = reply.bytes - reply.waiting_bytes
            advance(recalled_bytes - reported_bytes, reply.bytes)
            reported_bytes = recalled_bytes
    return reply


def _amount(reply: admin_pb2.RecallFilesReply) -> str:
    return f"{counted(reply.files, 'file', 'files')} with {size_text(reply.bytes)} in the store"
