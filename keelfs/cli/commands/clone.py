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


def describe(source: str, target: str, made: cloning.Cloned, seconds: float) -> dict[str, Any]:
    """A clone as JSON (schema in docs/reference/json.md)."""
    return {"source": source, "target": target, "ino": made.ino, "inodes": made.inodes, "seconds": round(seconds, 3)}


def clone(
    source: Annotated[str, typer.Argument(metavar="SRC", help="A path on a mount, or keel://host[:port]/volume/path.")],
    target: Annotated[str, typer.Argument(metavar="DST", help="The clone: a path in the same volume that does not exist.")],
    as_json: Annotated[bool, typer.Option("--json", help="Write JSON.")] = False,
) -> None:
    """Copy a file or a tree without copying its data. The copy is the source at one moment."""
    origin, place = cloning.existing(source), cloning.to_be(target)
    cloning.require_one_volume(origin, place)
    started = time.monotonic()

    async def run() -> cloning.Cloned:
        with progress(f"cloning {source}", None) as update:
            made = await cloning.clone(origin, place, lambda done, total: update(completed=done, total=total))
        await cloning.wait_until_seen(place, made.ino)
        return made

    made = asyncio.run(run())
    if as_json:
        emit_json(describe(source, target, made, time.monotonic() - started))
    else:
        what = counted(made.inodes, "inode", "inodes")
        say(f"{source} is cloned to {target} ({what})")
    for line in made.warnings:
        say(f"warning: {line}")
