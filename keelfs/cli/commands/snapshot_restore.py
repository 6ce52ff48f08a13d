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
from keelfs.cli.commands.snapshot import PathArgument, explained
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
    as_root: Annotated[
        bool, typer.Option("--as-root", hidden=True)
    ] = False,  # for the server, which restores for the dashboard
) -> None:
    """Put files or a whole directory back as a snapshot has them, without copying data.

    In place, it also removes what the snapshot lacks. Before it replaces or removes anything, it creates another snapshot."""
    with explained(target, f"restore the snapshot {name}"):
        done = asyncio.run(_restore(target, name, files or [], to, pb.Cred() if as_root else own_cred()))
    if as_json:
        emit_json(done._asdict())
    elif to is not None:
        say(f"{to} is restored from the snapshot {name}")
    else:
        undo = f"; the snapshot {done.undo} has the state before" if done.undo else ""
        say(f"{done.restored} restored and {done.removed} removed in {target}{undo}")
        if done.undo:
            say("warning: programs that have a replaced file open must open it again")
    for line in done.warnings:
        say(f"warning: {line}")


async def _restore(target: str, name: str, files: list[str], to: str | None, cred: pb.Cred) -> RestoredFiles:
    (url, path), (other, place) = volume_path(target), volume_path(to or target)
    if other.volume != url.volume or not set(other.addresses) & set(url.addresses):
        raise FsError(errno.EXDEV, f"{to} is in another volume; copy from .snapshots with cp")
    path, place = path.strip(b"/"), place.strip(b"/")
    common = replace(url, subdir=os.path.commonpath([path, place]))  # a grant may allow no more
    meta, top = await attach_nearest(target, common, "snapshot restore")
    try:
        below = None if to is None else place[len(top) :]
        wanted = FileRestoreOptions(top, path[len(top) :], os.fsencode(name), [*map(os.fsencode, files)], below)
        return await snapshot_restore.restore(meta, cred, wanted)
    finally:
        await meta.close()
