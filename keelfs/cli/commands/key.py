"""`keelfs volume key create|enable|rotate`: the keys of encrypted volumes."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Annotated

import typer

from keelfs.admin.node import revoking
from keelfs.base.background import start_in_background
from keelfs.base.console import command, say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.local_files import create_private, drafting
from keelfs.base.text_files import read_text
from keelfs.cli.commands.shared_options import AdminOption
from keelfs.cli.commands.volume import UrlArgument
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.runtime_dir import runtime_dir
from keelfs.config.settings import overriding_environment, settings
from keelfs.objects.cipher import new_key
from keelfs.objects.encryption import Encryption
from keelfs.objects.key_source import KeySource, key_id
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.rpc.admin_client import cluster_client


def create(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The key file.")],
    add: Annotated[bool, typer.Option("--add", help="Add the new key at the top of an existing file.")] = False,
) -> None:
    """Write a new volume key to a file."""
    key, path = new_key(), Path(os.path.realpath(file))
    line = f"{key.hex()}\n".encode()
    try:
        if add:
            KeySource(os.fspath(path)).read()
            with drafting(path) as draft:
                draft.write(line + read_text(path).encode())
                old_stat = path.stat()
                os.fchown(draft.fileno(), old_stat.st_uid, old_stat.st_gid)
                os.fchmod(draft.fileno(), old_stat.st_mode)
        else:
            create_private(path, line)
    except FileExistsError as error:
        raise ClientError(f"{file} exists; choose another name, or add a key with --add", exit_code=ExitCode.USAGE) from error
    except OSError as error:
        raise ClientError(f"cannot write {file}: {error.strerror}") from error
    say(f"{file} has the new key {key_id(key)}. Keep a copy in a safe place: without the key, the data cannot be recovered")


def enable(
    url: UrlArgument,
    reencrypt: Annotated[bool, typer.Option("--reencrypt", help="Also encrypt the existing data, in the background.")] = False,
    admin_at: AdminOption = "",
) -> None:
    """Encrypt the new data of an existing volume. It must not be mounted. This cannot be undone."""
    _change(url, admin_at, enables=True, reencrypt=reencrypt)


def rotate(
    url: UrlArgument,
    reencrypt: Annotated[
        bool, typer.Option("--reencrypt", help="Also replace the data key, and rewrite all data in the background.")
    ] = False,
    admin_at: AdminOption = "",
) -> None:
    """Make the first of the given keys the volume's key. The current key must be among the others."""
    _change(url, admin_at, enables=False, reencrypt=reencrypt)


def _change(url: str, admin_at: str, *, enables: bool, reencrypt: bool) -> None:
    source, name = settings().key_source(), VolumeUrl.parse(url).volume
    if source is None:
        raise ClientError("give the key with --key-file, --key-command or KEELFS_KEY", exit_code=ExitCode.USAGE)
    keys = source.read()
    with cluster_client(url, admin_at) as client:
        volume_settings = VolumeSettings.parse(client.volume(name).settings_json)
        old = volume_settings.encryption or Encryption()
        if enables == bool(old.data_keys):
            state, other = ("encrypted already", "rotate") if enables else ("not encrypted", "enable")
            raise ClientError(f"volume {name} is {state}; use `keelfs volume key {other}`", exit_code=ExitCode.USAGE)
        if old.key_id == key_id(keys[0]) and not reencrypt:
            message = (
                f"the first key in {source} is the volume's key already; add a new one with `keelfs volume key create --add`"
            )
            raise ClientError(message, exit_code=ExitCode.USAGE)
        new = old.rotated(keys, source, volume_settings.objects(name) if enables or reencrypt else None)
        revoking.despite_full_disks(client, lambda: client.set_volume(name, json.dumps({"encryption": new.describe()})))
        revoking.warn_unless_copied(client, "the new key", name)
    say(f"volume {name} has the key {new.key_id} now")
    rewrite = ["compact", str(VolumeUrl(VolumeUrl.parse(url).addresses, name, b"")), "--reencrypt"]
    if reencrypt:
        log = runtime_dir() / f"reencrypt-{name}.log"
        pid = start_in_background(rewrite, log, overriding_environment())
        say(f"process {pid} rewrites the data (log {log}); to see what is left: {command(*rewrite, '--dry-run')}")
    elif enables:
        say(f"existing data stays unencrypted; to encrypt it, run this with the key: {command(*rewrite)}")
    if old.key_id not in ("", new.key_id):
        say(f"keep the old key {old.key_id} as long as you keep older backups and dumps")
