"""`keelfs snapshot restore`."""

from __future__ import annotations

import asyncio
import errno
import os
from dataclasses import replace
from typing import Annotated

import typer

from keelfs.admin.volume.command_session import attach_nearest
from keelfs.base.console import emit_json, say
from keelfs.base.errors import FsError
from keelfs.cli.commands.shared_options import JsonOption
from keelfs.cli.commands.snapshot import PathArgument, translating_errors
from keelfs.client import snapshot_restore
from keelfs.client.session.terms import own_cred
from keelfs.client.snapshot_restore import FileRestoreOptions, RestoredFiles
from keelfs.config.target import volume_path
from keelfs.protos import meta_pb2 as pb


def restore(
    target: PathArgument,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the snapshot.")],
    files: Annotated[
        list[str] | None, typer.Argument(metavar="[FILE]...", help="Files or directories, relative to PATH. Default: all.")
    ] = None,
    to: Annotated[
        str | None, typer.Option("--to", metavar="PATH|URL", help="Restore under this new name, and change nothing else.")
    ] = None,
    as_json: JsonOption = False,
    # Set by the server when it restores as root, on behalf of this identity at the dashboard.
    by: Annotated[str | None, typer.Option("--for", hidden=True)] = None,
) -> None:
    """Restore files or a whole directory from a snapshot, without copying data.

    Without --to, this also removes files that the snapshot lacks. It creates an undo snapshot before it replaces or removes
    anything.
    """
    with translating_errors(target, f"restore the snapshot {name}"):
        outcome = asyncio.run(_restore(target, name, files or [], to, own_cred() if by is None else pb.Cred(), by or ""))
    if as_json:
        emit_json(outcome._asdict())
    elif to is not None:
        say(f"{to} is restored from the snapshot {name}")
    else:
        undo = f"; the snapshot {outcome.undo} has the previous state" if outcome.undo else ""
        say(f"{outcome.restored} restored and {outcome.removed} removed in {target}{undo}")
        if outcome.undo:
            say("warning: programs that have a replaced file open must open it again")
    for line in outcome.warnings:
        say(f"warning: {line}")


async def _restore(target: str, name: str, files: list[str], to: str | None, cred: pb.Cred, by: str) -> RestoredFiles:
    url, path = volume_path(target)
    to_url, to_path = volume_path(to or target)
    if not to_url.has_volume_of(url):
        raise FsError(errno.EXDEV, f"{to} is in another volume; copy from .snapshots with cp")
    path, to_path = path.strip(b"/"), to_path.strip(b"/")
    # Attach no higher in the tree than necessary, because a grant may cover only a subdirectory.
    common = replace(url, subdir=os.path.commonpath([path, to_path]))
    meta, top = await attach_nearest(target, common, "snapshot restore", by)
    try:
        destination = None if to is None else to_path[len(top) :]
        options = FileRestoreOptions(top, path[len(top) :], os.fsencode(name), [*map(os.fsencode, files)], destination)
        return await snapshot_restore.restore(meta, cred, options)
    finally:
        await meta.close()
