"""`keelfs file summary`: size and number of files of a tree, without reading the tree."""

from __future__ import annotations

import os
from contextlib import closing
from typing import Annotated, Any, Final

import typer

from keelfs.base.console import emit_json, emit_table, say
from keelfs.base.wording import size_text
from keelfs.cli.commands import junction
from keelfs.cli.commands.shared_options import CrossOption
from keelfs.config.target import located, place_of, volume_path
from keelfs.core.model import DIRECTORY_TYPE
from keelfs.mount_client import calls_for, location_for
from keelfs.protos import admin_pb2

TYPES: Final = {
    1: "fifo",
    2: "character device",
    4: "directory",
    6: "block device",
    8: "file",
    10: "symbolic link",
    12: "socket",
}


def describe(reply: admin_pb2.SummaryReply) -> dict[str, Any]:
    """A tree as JSON (schema in docs/reference/json.md)."""
    made: list[dict[str, Any]] = []
    for at, node in enumerate(reply.nodes):
        one: dict[str, Any] = {
            "name": os.fsdecode(node.name) if node.type or not at else None,
            "type": TYPES.get(node.type),
            "ino": node.ino or None,
            "bytes": node.bytes,
            "files": node.files,
            "dirs": node.dirs,
        }
        if node.type == DIRECTORY_TYPE:
            one["entries"] = []
        if at:
            made[node.parent]["entries"].append(one)
        made.append(one)
    return {**made[0], "truncated": reply.truncated}


def _rows(reply: admin_pb2.SummaryReply, target: str) -> list[tuple[object, ...]]:
    """The tree as table rows, parents before their contents."""
    below: dict[int, list[int]] = {}
    for at, node in enumerate(reply.nodes):
        if at:
            below.setdefault(node.parent, []).append(at)
    rows: list[tuple[object, ...]] = []
    line = [(0, 0)]
    while line:
        at, level = line.pop()
        node = reply.nodes[at]
        name = os.fsdecode(node.name) + ("/" if node.type == DIRECTORY_TYPE else "") if node.type else "(all others)"
        rows.append(("  " * level + (name if at else target), size_text(node.bytes), node.files, node.dirs))
        line += [(child, level + 1) for child in reversed(below.get(at, ()))]
    return rows


def summary(
    target: Annotated[str, typer.Argument(metavar="PATH", help="A path on a mount, or keel://host[:port]/volume[/path].")],
    depth: Annotated[int, typer.Option(min=0, max=16, help="Levels to show; 0 = only the total.")] = 1,
    entries: Annotated[
        int, typer.Option("--limit", min=0, max=1000, help="Entries to show for each directory, largest first.")
    ] = 10,
    cross: CrossOption = False,
    admin_at: Annotated[str, typer.Option("--admin", help="Administration address, if it is not the server's port + 1.")] = "",
    as_json: Annotated[bool, typer.Option("--json", help="Write JSON.")] = False,
) -> None:
    """Show the size of a tree and its largest entries. Large trees take no longer."""
    place = place_of(target)
    with closing(calls_for(target, admin_at)) as client:
        place = location_for(client, place, target)
        reply = client.summary(place.volume, path=place.path, ino=place.ino, depth=depth, entries=entries)
        path = volume_path(os.fspath(located(target)))[1] if place.ino else place.path
        attached = junction.below(client, place.volume, path, cross=cross) if reply.nodes[0].dirs else []
        more = {one: client.summary(one.volume, path=b"", ino=0, depth=depth, entries=entries) for one in attached if cross}
    if as_json:
        listed = [one._asdict() | {"summary": describe(more[one]) if cross else None} for one in attached]
        emit_json(describe(reply) | ({"junctions": listed} if listed else {}))
        return
    rows = _rows(reply, target)
    if more:
        rows += [row for one, its in more.items() for row in _rows(its, os.path.join(target, one.path))]
        size, files, dirs = (
            sum(getattr(one.nodes[0], n) for one in (reply, *more.values())) for n in ("bytes", "files", "dirs")
        )
        rows.append(("(all volumes)", size_text(size), files, dirs))
    emit_table("", ("path", "size", "files", "directories"), rows)
    junction.say_stops("the summary", [] if cross else attached)
    if reply.truncated:
        say("the summary is cut off; choose a subdirectory, or fewer levels or entries")
