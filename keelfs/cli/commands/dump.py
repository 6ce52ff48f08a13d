"""`keelfs volume dump|dumps|load`: export a volume's metadata to a file, and create a volume from such a file."""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from keelfs.admin.dump import dump_file
from keelfs.base.console import command, emit_fields, emit_json, emit_table, fields_of, say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.quantity import parse_long_duration
from keelfs.base.terminal import byte_progress
from keelfs.base.wording import second_text, size_text, time_text
from keelfs.cli.commands.loaded_data import report_detached, require_data, warn_of_old_access
from keelfs.cli.commands.shared_options import AdminOption, AdoptVolumeOption, ForceAdoptOption, JsonOption, NewVolumeArgument
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.target import volume_path
from keelfs.objects.store_urls import require_whole
from keelfs.rpc.admin_client import cluster_client


def dump(
    target: Annotated[str, typer.Argument(metavar="TARGET", help="A path on a mount, or keel://host[:port]/volume[/path].")],
    file: Annotated[str, typer.Argument(metavar="FILE", help="Output file; - = stdout.")] = "",
    show: Annotated[bool, typer.Option("--show", help="Check the dump TARGET and describe it.")] = False,
    verify: Annotated[bool, typer.Option("--verify", help="Like --show, and also test that it can be loaded.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Replace FILE if it exists.")] = False,
    keep: Annotated[str, typer.Option(metavar="DURATION", help="How long to keep the dump's data; 0 = not at all.")] = "7d",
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
    keep_s = math.ceil(parse_long_duration(keep))
    url, path = volume_path(target)
    if file != dump_file.STDIO and os.path.lexists(file) and not force:
        raise ClientError(f"{file} exists; give --force to replace it, or another name")
    with cluster_client(str(url), admin_at, target) as client:
        header, pieces = dump_file.with_header(client.dump(url.volume, path, keep_s))
        if keep_s and not header.kept_until_ns:
            raise ClientError("the server's release cannot keep a dump's data; upgrade it, or give --keep 0")
        try:
            _write(pieces, file)
        except ClientError, OSError:
            with suppress(ClientError):  # the server may have finished. If this fails too, the data expires
                client.release_dump(url.volume, header.id)
            raise
    if file == dump_file.STDIO:
        _warn(list(header.warnings))
    else:
        _show(file, False, as_json)
    if keep_s:
        release = command("volume", "dumps", target, "--release", header.id)
        say(f"the dump's data is kept until {_time(header.kept_until_ns)}; release it earlier with: {release}")
    else:
        say("warning: nothing keeps the dump's data, so it loses what is overwritten, removed or compacted from now on")


def _write(pieces: Iterator[bytes], file: str) -> None:
    if file == dump_file.STDIO:
        sys.stdout.buffer.writelines(pieces)
        sys.stdout.buffer.flush()
        return
    with byte_progress("dumping") as advance:
        dump_file.write(pieces, Path(file), advance)


def _warn(lines: list[str]) -> None:
    for line in lines:
        say(f"warning: {line}")


def _time(ns: int) -> str:
    return second_text(ns // 10**9)


def list_dumps(
    target: Annotated[str, typer.Argument(metavar="TARGET", help="A path on a mount, or keel://host[:port]/volume.")],
    release: Annotated[str | None, typer.Option(metavar="ID", help="Stop keeping the data of this dump.")] = None,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """List the dumps whose data a volume keeps, or release one."""
    if release == "":
        raise ClientError("--release needs the ID of a dump; leave it out to list them", exit_code=ExitCode.USAGE)
    url, _ = volume_path(target)
    with cluster_client(str(url), admin_at, target) as client:
        if release:
            if not client.release_dump(url.volume, release):
                listing = command("volume", "dumps", target)
                raise ClientError(f"volume {url.volume} keeps no data for the dump {release}; list its dumps with: {listing}")
            say(f"the data of the dump {release} is released")
            if not as_json:
                return
        dumps = client.kept_dumps(url.volume)
    if as_json:
        emit_json([fields_of(kept) for kept in dumps])
    elif dumps:
        rows = [(kept.id, os.fsdecode(kept.path), _time(kept.created_ns), _time(kept.kept_until_ns)) for kept in dumps]
        emit_table("", ("id", "path", "created", "kept until"), rows)
    else:
        say(f"volume {url.volume} keeps the data of no dump")


def _show(file: str, verify: bool, as_json: bool) -> None:
    size = os.path.getsize(file) if os.path.isfile(file) else 0
    with byte_progress("checking", size) as advance:
        facts = dump_file.describe(file, verify=verify, advance=lambda count: advance(count, size))
    _warn(facts["warnings"])
    if as_json:
        emit_json(facts)
        return
    until_ns = facts["kept_until_ns"]  # the file cannot know of a release
    formatted: dict[str, tuple[str, Any]] = {
        "settings": ("store", facts["settings"].get("store", "")),
        "created_ns": ("created", time_text(facts["created_ns"])),
        "kept_until_ns": ("kept until", f"{_time(until_ns)}, unless released" if until_ns else "not kept"),
        "bytes": ("bytes", size_text(facts["bytes"])),
        "size": ("size", size_text(facts["size"])),
    }
    emit_fields(formatted.get(key, (key, value)) for key, value in facts.items() if key != "warnings")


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

    require_whole(store)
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
    _warn(loaded.warnings)
    report_detached(loaded.detached)
    warn_of_old_access()
    require_data(url, admin_at)
