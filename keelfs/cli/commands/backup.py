"""`keelfs volume backup run|list|restore|delete`: volumes' metadata, saved beside their data."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict
from functools import partial
from typing import Annotated, Any

import typer

from keelfs.admin.backup import backups
from keelfs.admin_client import asked
from keelfs.base.console import command, confirm, counted, emit_json, emit_table, say, size_text, time_text
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.terminal import byte_progress
from keelfs.cli.commands.loaded_data import require_data
from keelfs.cli.commands.shared_options import AdminOption, AdoptVolumeOption, ForceAdoptOption, JsonOption, NewVolumeArgument
from keelfs.client.volume_url import SCHEME, VolumeUrl
from keelfs.config.target import is_path, located, require_mount, volume_of
from keelfs.objects.object_store import ObjectStore, store_errors
from keelfs.objects.stores import open_store
from keelfs.objects.volume_settings import VolumeSettings


@contextmanager
def _opened(url: str) -> Iterator[ObjectStore]:
    """The store, closed afterwards. Raises ClientError."""
    with store_errors(), closing(open_store(url)) as store:
        yield store


def describe(one: backups.Backup) -> dict[str, Any]:
    """A backup as JSON (schema in docs/operations/dumps.md)."""
    return {name: value for name, value in asdict(one).items() if name not in ("chain", "interruptions", "position", "adopted")}


def run(
    url: Annotated[str, typer.Argument(metavar="[URL]", help="A volume, or a server for all of its volumes.")] = "",
    due: Annotated[bool, typer.Option("--due", hidden=True)] = False,  # for servers: at the leader, what is due
    on_server: Annotated[
        bool, typer.Option("--on-server", help="Let the leader make the backup. The role operator needs this.")
    ] = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Back up the metadata of a volume, or of all volumes, now."""
    from keelfs.admin.backup.backup_rounds import LEADING, run_on_server
    from keelfs.admin.backup.backup_rounds import run as run_round

    is_volume = "/" in url[len(SCHEME) :] if url.startswith(SCHEME) else is_path(url)
    names = frozenset({volume_of(url).volume} if is_volume else ())
    if due and on_server:
        raise ClientError("give either --due or --on-server", exit_code=ExitCode.USAGE)
    failed = 0
    made = []
    with asked(url, admin_at) as client:
        if due:
            os.nice(5)
            standing = client.mirror_status()  # the owner of the data makes the backups
            if client.status().role not in LEADING or standing.mirrors or standing.replaced_by:
                return
        here = partial(run_round, client, names=names, due_only=due, progress=byte_progress)
        for done in run_on_server(client, names) if on_server else here(client.now_s()):
            if done.made is None:
                failed += 1
                say(f"volume {done.volume} is not backed up: {done.error}")
            else:
                made.append(done.made)
                if done.error:
                    say(f"volume {done.volume}: {done.error}")
                if not as_json:
                    removed = f", {done.pruned} old ones removed" if done.pruned else ""
                    say(f"volume {done.volume}: backup {done.made.name}, {size_text(done.made.size)}{removed}")
    if as_json:
        emit_json([describe(one) for one in made])
    if failed:
        raise typer.Exit(ExitCode.PARTIAL if made else ExitCode.FAILURE)


def list_backups(
    source: Annotated[
        str, typer.Argument(metavar="URL|PATH|STORE", help="A volume, or an object store, which needs no server.")
    ],
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """List the backups of a volume, or all backups in an object store."""
    from keelfs.admin.backup.backup_rounds import stored

    if "://" not in source:
        require_mount(located(source), "name a keel:// URL, or a store such as file:///PATH", source)
    if source.startswith(SCHEME) or "://" not in source:
        name = volume_of(source).volume
        with asked(source, admin_at) as client:
            volume = client.volume(name)
        with _opened(VolumeSettings.parse(volume.settings_json).store_url) as store:
            found = [one for some in stored(store, volume) for one in some]
    else:
        with _opened(source) as store:
            found = backups.find(store)
    if as_json:
        emit_json([describe(one) for one in found])
        return
    rows = [
        (o.volume, o.name, time_text(int(o.created_s) * 10**9)[:19], o.files, size_text(o.bytes), size_text(o.size))
        for o in found
    ]
    emit_table("", ("volume", "backup", "created", "files", "data", "size"), rows)
    if not found:
        say(f"{source} has no backups; `keelfs volume show` names a volume's store")


def restore(
    store: Annotated[
        str,
        typer.Argument(
            metavar="STORE", help="Object store with the data and its backups: file:///..., s3://..., gs://... or az://..."
        ),
    ],
    url: NewVolumeArgument,
    volume: Annotated[
        str, typer.Option(help="Name of the volume that was backed up.", show_default="the new volume's name")
    ] = "",
    backup: Annotated[
        str, typer.Option(help="The backup to restore, as `keelfs volume backup list` shows it.", show_default="the newest")
    ] = "",
    adopt: AdoptVolumeOption = False,
    force: ForceAdoptOption = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Create a volume from a backup. File data stays where it is."""
    from keelfs.admin.backup import dump_file, merging
    from keelfs.admin.backup.volume_load import load
    from keelfs.cli.commands.volume import describe as describe_volume

    name = VolumeUrl.parse(url).volume
    wanted = volume or name
    with _opened(store) as opened:
        fitting = [one for one in backups.find(opened) if one.volume == wanted and backup in ("", one.name)]
        if not fitting:
            missing = backup or f"of volume {wanted!r}"
            raise ClientError(
                f"{store} holds no backup {missing}; 'keelfs volume backup list {store}' shows what it holds",
                exit_code=ExitCode.NO_VOLUME,
            )
        chosen = fitting[-1]
        size = sum([link.size for link in chosen.chain]) or chosen.size
        with asked(url, admin_at) as client, byte_progress("restoring", size) as advance:
            source = backups.PieceReader(merging.dump_of(opened, chosen, lambda count: advance(count, size)))
            done = load(client, dump_file.checked(source, chosen.name), name, store, adopt=adopt, force=force)
    if as_json:
        emit_json(describe_volume(done.volume))
    else:
        when = time_text(int(chosen.created_s) * 10**9)[:19]
        say(f"volume {name} is restored to its state at {when} UTC, with {done.nodes} files and directories")
        say(f"mount it with: {command('mount', url)} MOUNTPOINT")
        if adopt:
            say(f"the lost volume's data stays in the store until: {command('volume', 'backup', 'delete', url)} --adopted")
    require_data(url, admin_at)


def delete(
    url: Annotated[str, typer.Argument(metavar="URL|PATH", help="The volume.")],
    name: Annotated[str, typer.Argument(metavar="[BACKUP]", help="As `keelfs volume backup list` shows it.")] = "",
    adopted: Annotated[
        bool, typer.Option("--adopted", help="Delete all backups of the lost volume whose objects this one has adopted.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    admin_at: AdminOption = "",
) -> None:
    """Delete a backup, and release the data that only it keeps. The other backups stay complete."""
    from keelfs.admin.backup import backup_rounds

    if adopted == bool(name):
        raise ClientError("give either the name of a backup or --adopted", exit_code=ExitCode.USAGE)
    with asked(url, admin_at) as client:
        volume = client.volume(volume_of(url).volume)
        with _opened(VolumeSettings.parse(volume.settings_json).store_url) as store:
            lost, others, own = backup_rounds.stored(store, volume)
        chosen = lost if adopted else [one for one in lost + others + own if one.name == name]
        if name and not chosen:
            raise ClientError(
                f"volume {volume.name} has no backup {name}; {command('volume', 'backup', 'list', url)} shows them"
            )
        if chosen and not yes:
            confirm(f"Delete {counted(len(chosen), 'backup', 'backups')} of volume {volume.name}?")
        backup_rounds.delete(client, volume, chosen)
    say(f"deleted {counted(len(chosen), 'backup', 'backups')}")
    if adopted and others:
        say(
            f"the lost volume's data stays, because another volume had adopted it, and its backups need it: "
            f"{', '.join([one.name for one in others])}. Delete each with: {command('volume', 'backup', 'delete', url)} BACKUP"
        )
    elif adopted or chosen == lost + others:
        say(f"free the data that the volume no longer needs with: {command('gc', url)} --delete")
