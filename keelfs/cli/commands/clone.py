"""`keelfs file clone`: a copy of a file or a whole tree that shares its data."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated, Any

import typer

from keelfs.admin.volume import cloning
from keelfs.base.console import emit_json, say
from keelfs.base.terminal import progress
from keelfs.base.wording import counted


def describe(source: str, target: str, cloned: cloning.CloneResult, seconds: float) -> dict[str, Any]:
    """Return a clone's result as JSON (schema in docs/reference/json.md)."""
    return {"source": source, "target": target, "ino": cloned.ino, "inodes": cloned.inodes, "seconds": round(seconds, 3)}


def clone(
    source: Annotated[str, typer.Argument(metavar="SRC", help="A path on a mount, or keel://host[:port]/volume/path.")],
    target: Annotated[str, typer.Argument(metavar="DST", help="The clone: a path in the same volume that does not exist.")],
    as_json: Annotated[bool, typer.Option("--json", help="Write JSON.")] = False,
) -> None:
    """Copy a file or a tree without copying its data. The clone is a point-in-time copy."""
    origin, destination = cloning.resolve_source(source), cloning.resolve_target(target)
    cloning.require_one_volume(origin, destination)
    started = time.monotonic()

    async def run() -> cloning.CloneResult:
        with progress(f"cloning {source}", None) as update:
            cloned = await cloning.clone(origin, destination, lambda completed, total: update(completed=completed, total=total))
        await cloning.wait_until_seen(destination, cloned.ino)
        return cloned

    cloned = asyncio.run(run())
    if as_json:
        emit_json(describe(source, target, cloned, time.monotonic() - started))
    else:
        inodes_text = counted(cloned.inodes, "inode", "inodes")
        say(f"{source} is cloned to {target} ({inodes_text})")
    for line in cloned.warnings:
        say(f"warning: {line}")
