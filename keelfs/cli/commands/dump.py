"""`keelfs volume dump|load`: export a volume's metadata to a file, and create a volume from such a file."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from keelfs.admin.dump import dump_file
from keelfs.base.console import command, emit_fields, emit_json, say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.terminal import byte_progress
from keelfs.base.wording import size_text, time_text
from keelfs.cli.commands.loaded_data import report_detached, require_data, warn_of_old_access
from keelfs.cli.commands.shared_options import AdminOption, AdoptVolumeOption, ForceAdoptOption, JsonOption, NewVolumeArgument
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.target import volume_path
from keelfs.rpc.admin_client import cluster_client


def dump(
    target: Annotated[str, typer.Argument(metavar="TARGET", help="A path on a mount, or keel://host[:port]/volume[/path].")],
    file: Annotated[str, typer.Argument(metavar="FILE", help="Output file; - = stdout.")] = "",
    show: Annotated[bool, typer.Option("--show", help="Check the dump TARGET and describe it.")] = False,
    verify: Annotated[bool, typer.Option("--verify", help="Like --show, and also test that it can be loaded.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Replace FILE if it exists.")] = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Write a volume's metadata to a file. The volume may be in use. File data stays in the object store."""
    if show or verify:
        _show(target, verify, as_json)
        return
    if not file:
        raise ClientError(
            "FILE is missing; write 'keelfs volume dump TARGET FILE', with - for stdout", exit_code=ExitCode.USAGE
        )
    url, path = volume_path(target)
    with cluster_client(str(url), admin_at, target) as client:
        pieces = client.dump(url.volume, path)
        if file == dump_file.STDIO:
            for piece in pieces:
                sys.stdout.buffer.write(piece)
            sys.stdout.buffer.flush()
            return
        with byte_progress("dumping") as advance:
            dump_file.write(pieces, Path(file), replace=force, advance=advance)
    _show(file, False, as_json)


def _show(file: str, verify: bool, as_json: bool) -> None:
    size = os.path.getsize(file) if os.path.isfile(file) else 0
    with byte_progress("checking", size) as advance:
        facts = dump_file.describe(file, verify=verify, advance=lambda count: advance(count, size))
    if as_json:
        emit_json(facts)
        return
    formatted: dict[str, tuple[str, Any]] = {
        "settings": ("store", facts["settings"].get("store", "")),
        "created_ns": ("created", time_text(facts["created_ns"])),
        "bytes": ("bytes", size_text(facts["bytes"])),
        "size": ("size", size_text(facts["size"])),
    }
    emit_fields(formatted.get(key, (key, value)) for key, value in facts.items())


def load(
    file: Annotated[str, typer.Argument(metavar="FILE", help="Dump file; - = stdin.")],
    url: NewVolumeArgument,
    store: Annotated[
        str, typer.Option(help="Object store, if the objects were copied to another one.", show_default="the dump's")
    ] = "",
    adopt: AdoptVolumeOption = False,
    force: ForceAdoptOption = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Create a volume from a dump. After an interruption, repeat the command to continue."""
    from keelfs.admin.dump.volume_load import load as load_volume
    from keelfs.cli.commands.volume import describe

    name = VolumeUrl.parse(url).volume
    size = os.path.getsize(file) if os.path.isfile(file) else 0
    with (
        cluster_client(url, admin_at) as client,
        dump_file.open_dump(file) as source,
        byte_progress("loading", size) as advance,
    ):
        frames = dump_file.verified_frames(source, file, lambda count: advance(count, size))
        loaded = load_volume(client, frames, name, store, adopt=adopt, force=force)
    if as_json:
        emit_json(describe(loaded.volume))
    else:
        say(
            f"volume {name} is ready, with {loaded.nodes} files and directories; "
            f"mount it with: {command('mount', url)} MOUNTPOINT"
        )
    for line in loaded.warnings:
        say(f"warning: {line}")
    report_detached(loaded.detached)
    warn_of_old_access()
    require_data(url, admin_at)
