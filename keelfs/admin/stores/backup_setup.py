"""Sets up a cluster's backups, and keeps their recovery keys in files.

A key's file is made durable before the cluster receives the key, so that no backup is ever written with an unsaved key.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from keelfs.admin.stores import store_owner
from keelfs.base import pods
from keelfs.base.console import command
from keelfs.base.directory_syncs import make_directory
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.local_files import create_private
from keelfs.config import own_certificates
from keelfs.config.settings import settings
from keelfs.objects.cipher import new_key
from keelfs.objects.key_source import KeySource, KeyUnusable, key_id
from keelfs.protos import admin_pb2
from keelfs.rpc.admin_client import AdminClient


def key_file(key_name: str) -> Path:
    """Return this user's default file for the recovery key with this ID."""
    return Path(settings().recovery_dir or own_certificates.authority().with_name("recovery")) / f"{key_name}.key"


def read_key(key_name: str, file: Path | None) -> bytes:
    """Read the recovery key with this ID from `file`, or else from its default file. Raises KeyUnusable."""
    if file is None and not os.path.exists(key_file(key_name)):
        advice = pods.choose(
            "`keelfs format` or `keelfs backup setup` has written it to that directory on the machine where it ran; give it "
            "with --recovery-key",
            "It is in the Secret keelfs-recovery. Repeat the command with `kubectl exec -i`, and give it your copy of that "
            "key: --recovery-key /dev/stdin < recovery.key. If the command asks a question, also give --yes",
        )
        raise KeyUnusable(
            f"these backups need the recovery key {key_name}, which is not in {key_file(key_name).parent}. {advice}"
        )
    source = KeySource(os.fspath(file or key_file(key_name)))
    for key in source.read():
        if key_id(key) == key_name:
            return key
    raise KeyUnusable(f"{source} does not have the recovery key {key_name}, which these backups need; give another file")


def key_text(key: bytes) -> str:
    """The contents of a key's file."""
    return f"# KeelFS recovery key {key_id(key)}\n{key.hex()}\n"


def save_key(key: bytes, file: Path | None) -> Path:
    """Write a key durably to `file` or its default file, unless it is already there. Returns the path. Raises ClientError."""
    path = file or key_file(key_id(key))
    try:
        if os.path.lexists(path):
            read_key(key_id(key), path)
            return path
        make_directory(path.absolute().parent)
        create_private(path, key_text(key).encode())
    except OSError as error:
        raise ClientError(
            f"cannot write the recovery key to {path}: {error.strerror}; name a file with --recovery-key"
        ) from error
    return path


def change(
    client: AdminClient, store: str, key: bytes, say: Callable[[str], None], *, unless_set: bool = False
) -> admin_pb2.SetBackupsReply:
    """Set the store and the key of the backups; empty values turn backups off.

    Also records the archive in the volumes' ownership records, and reports what happened to the previous archive. Raises
    ClientError.
    """
    before = client.backup_settings()
    after = client.set_backups(store, key, unless_set=unless_set)
    if before.archive not in ("", after.archive) and not after.former_archive_ended:
        say(f"warning: cannot mark the former backups as ended: {before.store} is unavailable, or another cluster writes them")
        say(f"they get no more changes from this cluster, so do not mistake {before.archive} for its latest backups")
    elif before.archive not in ("", after.archive):
        delete_old = command("backup", "delete", before.store, "--cluster", before.archive)
        say(f"the former backups get no more changes, and lose their data as it ages. Delete them with: {delete_old}")
    if after.groups_behind:
        behind = ", ".join(map(str, after.groups_behind))
        say(f"warning: these Raft groups do not answer, and follow when they are back: {behind}")
    try:
        failures = store_owner.update_records(client)
    except ClientError as error:
        failures = [str(error)]
    if failures and after.archive:
        more = f", and {len(failures) - 1} more" if failures[1:] else ""
        message = "a store does not name these backups yet; run `keelfs volume claim URL` where it can be reached"
        say(f"warning: {message} ({failures[0]}{more})")
    return after


def set_up(
    client: AdminClient, store: str, file: Path | None, say: Callable[[str], None], *, unless_set: bool = False
) -> admin_pb2.SetBackupsReply:
    """Make the cluster write its backups to `store`, and tell the user which key file to keep.

    Uses the key in `file` if that exists, or else the cluster's current key, or else a new key. Raises ClientError.
    """
    file_exists = file is not None and os.path.lexists(file)
    current_key = client.backup_settings().secret
    key = KeySource(os.fspath(file)).read()[0] if file is not None and file_exists else current_key or new_key()
    path = save_key(key, file)
    try:
        reply = change(client, store, key, say, unless_set=unless_set)
    except ClientError as error:
        if error.errno and error.exit_code != ExitCode.UNAVAILABLE and not (file_exists or current_key):
            path.unlink()  # the cluster refused the change, so the new key was never used
        raise
    if reply.secret == key:
        if file is not None and current_key and not file_exists:  # the user may have mistyped the name of a new key's file
            say(f"{file} did not exist, so it now has the cluster's present recovery key; the key has not changed")
        say(f"the cluster's backups go to {reply.store}")
        say(f"a restore needs the recovery key {path}; keep a copy of it away from the servers and the store")
    elif not (file_exists or current_key):  # another command set up the backups first, so the new key is unused
        path.unlink()
    return reply


def set_up_unless_set(client: AdminClient, store: str, say: Callable[[str], None]) -> None:
    """Give a cluster backups in the store of its first volume. A failure is only reported, because the volume works."""
    try:
        if not client.backup_settings().is_set:
            set_up(client, store, None, say, unless_set=True)
    except ClientError as error:
        say(
            f"warning: this cluster has no backups: {error}. Then run: {command('backup', 'setup', 'SERVER', '--store', store)}"
        )
