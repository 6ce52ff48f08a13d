"""`keelfs changelog tail|cat|stat` and `keelfs watch`: who did what to which path, when."""

from __future__ import annotations

import errno
import json
import os
from typing import Annotated, Any

import typer

from keelfs.admin_client import asked
from keelfs.base.console import emit_fields, emit_json, size_text, time_text
from keelfs.base.printable import plain
from keelfs.changes import Change, Changes, Position, client_of, target_url
from keelfs.cli.commands.connection import AdminOption, ReachingCommands
from keelfs.client.volume_url import SCHEME
from keelfs.protos import changelog_pb2

app = ReachingCommands(help="Show who changed which path, and when.", no_args_is_help=True)

ServerArgument = Annotated[
    str,
    typer.Argument(
        help="A node: keel:// URL, host:port, or a path on a mount. With a volume, only its changes. "
        "Default: the configured server."
    ),
]
AfterOption = Annotated[str, typer.Option("--after", help="Start after this position.")]
JsonOption = Annotated[bool, typer.Option("--json", help="Write one JSON object per line.")]
AllOption = Annotated[bool, typer.Option("--all", help="Also show refused and ineffective operations, and internal ones.")]


def line(change: Change) -> str:
    """A change as a line of text. Names that could send control characters to a terminal are shown as Python bytes."""
    parts = [time_text(change.time_ns).removesuffix(" UTC")[:-6], f"{change.position!s:>10}", f"{change.op:<13}"]
    parts.append(" -> ".join(_shown(change.volume, path) for path in (change.path, change.path2) if path is not None))
    if change.path is None and change.ino:
        parts.append(f"{change.volume}:inode {change.ino}")
    elif change.path is None:
        parts.append(change.volume)
    parts.append(" ".join(f"{key}={_detail(key, value)}" for key, value in change.details.items() if not _is_tedious(key)))
    if change.uid is not None:
        parts.append(f"by uid {change.uid}")
    if change.identity:
        parts.append(f"as {plain(change.identity)}")
    if change.client:
        parts.append(f"({plain(change.client)})")
    if change.errno:
        parts.append(f"refused: {errno.errorcode.get(change.errno, change.errno)}")
    elif change.unchanged:
        parts.append("no change")
    return "  ".join(part for part in parts if part)


def _is_tedious(key: str) -> bool:
    return key in {"umask", "settings_json"} or key.endswith("_ns")


def _detail(key: str, value: object) -> str:
    return f"{value & 0o7777:04o}" if key == "mode" and isinstance(value, int) else plain(str(value))


def _shown(volume: str, path: bytes) -> str:
    return f"{volume}:{plain(os.fsdecode(path))}"


def _write(changes: Changes, as_json: bool, *, live: bool = True) -> None:
    with changes:
        for change in changes:
            print(json.dumps(change.as_json()) if as_json else line(change), flush=live)


def _stream(server: str, admin_at: str, after: Position | None, *, done: bool, once: bool) -> Changes:
    volume, path = "", b""
    narrowed = server[len(SCHEME) :].partition("/")[2] if server.startswith(SCHEME) else "/" in server
    if narrowed:
        url = target_url(server)
        volume, path = url.volume, url.subdir
    return Changes(client_of(server, admin_at), volume=volume, path=path, after=after, done=done, once=once)


@app.command("tail")
def tail(
    server: ServerArgument = "",
    after: AfterOption = "",
    all_: AllOption = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Show changes as they happen, until Ctrl-C."""
    begin = Position.parse(after) if after else None
    _write(_stream(server, admin_at, begin, done=not all_, once=False), as_json)


@app.command("cat")
def cat(
    server: ServerArgument = "",
    after: AfterOption = "",
    all_: AllOption = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Show all changes in the changelog, oldest first."""
    if after:
        begin = Position.parse(after)
    else:
        with asked(server, admin_at) as client:
            begin = Position(client.changelog_stat().first - 1)
    _write(_stream(server, admin_at, begin, done=not all_, once=True), as_json, live=False)


def describe(reply: changelog_pb2.StatReply) -> dict[str, Any]:
    """A node's changelog as JSON (schema in docs/reference/json.md)."""
    return {field.name: getattr(reply, field.name) for field in reply.DESCRIPTOR.fields}


@app.command("stat")
def stat(
    server: ServerArgument = "",
    admin_at: AdminOption = "",
    as_json: Annotated[bool, typer.Option("--json", help="Write JSON.")] = False,
) -> None:
    """Show the range and size of a node's changelog."""
    with asked(server, admin_at) as client:
        reply = client.changelog_stat()
    if as_json:
        emit_json(describe(reply))
        return
    keep = f"at most {size_text(reply.bytes_max)}" + (f", {reply.keep_ms / 86_400_000:g} days" if reply.keep_ms else "")
    emit_fields(
        (
            ("first", reply.first),
            ("last", reply.last),
            ("since", time_text(reply.first_ns) if reply.first_ns else "no records yet"),
            ("size", size_text(reply.bytes)),
            ("kept", keep),
            ("readers", reply.readers),
        )
    )


def watch(
    path: Annotated[str, typer.Argument(metavar="PATH|URL", help="A path on a mount, or keel://host[:port]/volume[/subdir].")],
    after: AfterOption = "",
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Show changes in a tree as they happen. Ctrl-C ends it."""
    url = target_url(path)
    begin = Position.parse(after) if after else None
    _write(Changes(client_of(str(url), admin_at, path), volume=url.volume, path=url.subdir, after=begin, done=True), as_json)
