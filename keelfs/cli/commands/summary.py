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
from keelfs.config.target import below, located, place_of, volume_path
from keelfs.core.model import DIRECTORY_TYPE
from keelfs.protos import admin_pb2
from keelfs.rpc.mount_client import calls_for, location_for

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
    """Return a tree's summary as JSON (schema in docs/reference/json.md)."""
    records: list[dict[str, Any]] = []
    for index, node in enumerate(reply.nodes):
        record: dict[str, Any] = {
            "name": os.fsdecode(node.name) if node.type or not index else None,
            "type": TYPES.get(node.type),
            "ino": node.ino or None,
            "bytes": node.bytes,
            "files": node.files,
            "dirs": node.dirs,
        }
        if node.type == DIRECTORY_TYPE:
            record["entries"] = []
        if index:
            records[node.parent]["entries"].append(record)
        records.append(record)
    return {**records[0], "truncated": reply.truncated}


def _rows(reply: admin_pb2.SummaryReply, target: str) -> list[tuple[object, ...]]:
    """Return the tree as table rows, parents before their contents."""
    children: dict[int, list[int]] = {}
    for index, node in enumerate(reply.nodes):
        if index:
            children.setdefault(node.parent, []).append(index)
    rows: list[tuple[object, ...]] = []
    stack = [(0, 0)]
    while stack:
        index, level = stack.pop()
        node = reply.nodes[index]
        suffix = "/" if node.type == DIRECTORY_TYPE else ""
        name = os.fsdecode(node.name) + suffix if node.type else "(all others)"
        rows.append(("  " * level + (name if index else target), size_text(node.bytes), node.files, node.dirs))
        stack += [(child, level + 1) for child in reversed(children.get(index, ()))]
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
    """Show the size of a tree and its largest entries. This is fast even for large trees."""
    place = place_of(target)
    with closing(calls_for(target, admin_at)) as client:
        place = location_for(client, place, target)
        reply = client.summary(place.volume, path=place.path, ino=place.ino, depth=depth, entries=entries)
        path = volume_path(os.fspath(located(target)))[1] if place.ino else place.path
        attached = junction.below(client, place.volume, path, cross=cross) if reply.nodes[0].dirs else []
        attached_summaries = {
            attachment: client.summary(attachment.volume, path=b"", ino=0, depth=depth, entries=entries)
            for attachment in attached
            if cross
        }
    if as_json:
        junctions = [
            attachment._asdict() | {"summary": describe(attached_summaries[attachment]) if cross else None}
            for attachment in attached
        ]
        emit_json(describe(reply) | ({"junctions": junctions} if junctions else {}))
        return
    rows = _rows(reply, target)
    if attached_summaries:
        rows += [row for attachment, tree in attached_summaries.items() for row in _rows(tree, below(target, attachment.path))]
        roots = [tree.nodes[0] for tree in (reply, *attached_summaries.values())]
        size, files, dirs = (sum(getattr(root, field) for root in roots) for field in ("bytes", "files", "dirs"))
        rows.append(("(all volumes)", size_text(size), files, dirs))
    emit_table("", ("path", "size", "files", "directories"), rows)
    junction.report_skipped("the summary", [] if cross else attached)
    if reply.truncated:
        say("the summary is cut off; choose a subdirectory, or fewer levels or entries")
