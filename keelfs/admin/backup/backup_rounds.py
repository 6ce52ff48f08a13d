"""Automatic backups: finds the volumes that are due and backs them up.

The leader does this from its own state. Every few minutes its server starts `keelfs volume backup run --due` as a separate
process, which requests the metadata from that node and writes it to the volumes' stores. So nothing in the server waits for a
store. Credentials for the stores come from the server's environment.

A backup is made from a snapshot, which keeps its data. The snapshot is created before the backup, and deleted after it. So a
crash can leave a snapshot without a backup, which a later round deletes, but no backup without its snapshot.
"""

from __future__ import annotations

import errno
import json
import math
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from typing import Any, Final, NamedTuple
from urllib.parse import unquote, urlsplit

from keelfs.admin.backup import backups
from keelfs.admin.backup.backups import Backup
from keelfs.admin.stores.store_owner import claim, owned_prefixes
from keelfs.admin_client import AdminClient
from keelfs.base.errors import ClientError
from keelfs.base.forked import Progress, silent
from keelfs.base.log import get_logger
from keelfs.objects import sharing
from keelfs.objects.object_store import ObjectStore
from keelfs.objects.stores import is_local, open_store
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import admin_pb2

LEADING: Final = ("leader", "single")
INTERVAL_DEFAULT_S: Final = 3600
COUNT_DEFAULT: Final = 24
#: The first check comes early, so that the operator sees missing credentials soon.
FIRST_S: Final = 30.0
#: A backup is being written until it has stored no part for this long. Then it may lose its snapshot, and fail.
UNDER_WAY_S: Final = 7200.0
#: A snapshot that is older than all backups in the store stays this long. Its backup may be in an earlier store, or on a disk
#: that is not mounted at the moment.
UNSEEN_S: Final = backups.DAILY_MAX * 86400.0
_ERROR_MAX: Final = 500
_log = get_logger(__name__)


class Done(NamedTuple):
    """The result for one volume in a round. `error`: why no backup was made, or else what is wrong with earlier ones."""

    volume: str
    made: Backup | None
    pruned: int
    error: str


def run(
    client: AdminClient, now_s: float, *, names: frozenset[str] = frozenset(), due_only: bool, progress: Progress = silent
) -> Iterator[Done]:
    """Back up all volumes, or those in `names`; with `due_only` only those of the client's Raft group whose last backup is old
    enough. The result is saved with the volume, so that every node can report it."""
    volumes = [client.volume(name) for name in names] or (client.own_volumes() if due_only else client.volumes())
    if not due_only:
        _require_admin(client)
    first_s, began_s = now_s, time.monotonic()
    for volume in volumes:
        if volume.destroyed or volume.loading or volume.outdated:
            continue
        now_s = first_s + (time.monotonic() - began_s) // 60 * 60  # thousands of volumes take an hour
        fields = json.loads(volume.settings_json)
        interval_s, last_s = fields.get("backup_interval_s", INTERVAL_DEFAULT_S), fields.get("backup_last_s", 0)
        if due_only and not interval_s:
            _release_without_backup(client, volume)
            continue
        if due_only and last_s and _is_recent(last_s, now_s, interval_s):
            continue
        try:
            with progress(f"backing up {volume.name}") as advance:
                done = _back_up(client, volume, now_s, interval_s if due_only else 0, advance)
        except (ClientError, ValueError) as error:
            done = Done(volume.name, None, 0, str(error))
        _save_result(client, fields, done, now_s)
        if done.made is not None or done.error:
            yield done


def _is_recent(then_s: float, now_s: float, interval_s: float) -> bool:
    """A time far in the future comes from a wrong clock, and must not delay the next backup."""
    return abs(now_s - then_s) < interval_s


def _require_admin(client: AdminClient) -> None:
    """Refuse before a store asks for keys that would not help. Only an administrator may list all grants."""
    try:
        client.grants()
    except ClientError as error:
        if error.errno == errno.EACCES:
            why = "only an administrator can make a backup from here; as an operator, add --on-server"
            raise ClientError(why, exit_code=error.exit_code, errno=error.errno) from error


def run_on_server(client: AdminClient, names: frozenset[str]) -> Iterator[Done]:
    """As `run`, but the leader does the work. The caller needs neither the metadata nor the keys of the stores."""
    for name in names or [one.name for one in client.volumes() if not one.destroyed and not one.loading]:
        try:
            yield Done(name, Backup(**json.loads(client.run_backup(name))), 0, "")
        except ClientError as error:
            yield Done(name, None, 0, str(error).removeprefix(f"volume {name} is not backed up: "))


def stored(store: ObjectStore, volume: admin_pb2.Volume) -> tuple[list[Backup], list[Backup], list[Backup]]:
    """The backups of the lost volumes whose objects this one has adopted, those of earlier adopters, and its own. Raises
    ObjectStoreError."""
    own, adopted = _prefix(volume), _adopted(volume)
    lost = [one for prefix in adopted for one in backups.find(store, prefix)]
    return lost, backups.of_other_adopters(store, own, adopted), backups.find(store, own)


def delete(client: AdminClient, volume: admin_pb2.Volume, chosen: list[Backup]) -> None:
    """Delete some of the `stored` backups, and release their data. Repeating it is harmless. Raises ClientError."""
    _require_admin(client)
    with _store_of(client, volume) as (store, prefix):
        for each in {one.prefix for one in chosen}:
            backups.remove(store, each, [one for one in chosen if one.prefix == each])
        if volume.can_snapshot:
            _release(client, volume.name, store, prefix, {one.name for one in chosen})
        if not backups.need_adopted(store, prefix, _adopted(volume)):
            for each in _adopted(volume):
                sharing.withdraw(store, each, sharing.BACKUPS)


def _prefix(volume: admin_pb2.Volume) -> str:
    return VolumeSettings.parse(volume.settings_json).objects(volume.name).prefix


def _adopted(volume: admin_pb2.Volume) -> list[str]:
    return [prefix for prefix in owned_prefixes(volume) if prefix != _prefix(volume)]


def _back_up(
    client: AdminClient, volume: admin_pb2.Volume, now_s: float, interval_s: float, advance: Callable[[int, int], None]
) -> Done:
    """Back up one volume, unless its store has a backup that is younger than the interval. For a volume without a backup, this
    check also shows early that the store cannot be reached."""
    if interval_s and volume.HasField("quarantine"):
        raise ClientError("the volume is damaged; its backups are kept, and new ones are made after the volume is repaired")
    with _store_of(client, volume) as (store, prefix):
        if interval_s:
            times_s = [volume.created_ns / 1e9, *(one.created_s for one in backups.find(store, prefix)[-1:])]
            if any(_is_recent(then_s, now_s, interval_s) for then_s in times_s):
                return Done(volume.name, None, 0, "")
        try:
            base, damage = _base(volume, store, prefix)
            # An unfinished backup comes first: the server may have refused to extend `base`, and would do so again.
            made = _save(client, volume, store, prefix, now_s, _resumable(client, volume, store, prefix) or base, advance)
        except ClientError:
            with suppress(ClientError):  # a lower count must free space also when a disk is too full for a new backup
                _prune(client, volume, store, prefix)
            raise
        _remove_unfinished(client, volume.name, store, made)
        return Done(volume.name, made, _prune(client, volume, store, prefix), damage)


def _count(volume: admin_pb2.Volume) -> int:
    return max(int(json.loads(volume.settings_json).get("backup_count", COUNT_DEFAULT)), 1)


def _base(volume: admin_pb2.Volume, store: ObjectStore, prefix: str) -> tuple[Backup | None, str]:
    """The backup that the next one extends, if any, and the damage that was found in it. A single backup is always a full one,
    so that a count of 1 leaves no old contents of small files in the store."""
    found = backups.find(store, prefix)
    if found and (link := backups.damaged_link(store, found[-1])):
        lost = ", ".join([one.name for one in found if any(link == used.name for used in one.chain)])
        why = f"the metadata of {link} is damaged or missing, so a full backup was made"
        return None, f"{why}; these cannot be restored: {lost}"
    return found[-1] if found and _count(volume) > 1 and backups.may_extend(found[-1]) else None, ""


def _resumable(client: AdminClient, volume: admin_pb2.Volume, store: ObjectStore, prefix: str) -> Backup | None:
    """An unfinished backup that still has its snapshot and its parts. One that cannot be finished is given up after a day."""
    if not volume.can_snapshot or _count(volume) == 1 or not (found := backups.unfinished(store, prefix)):
        return None
    last = found[-1]
    is_recent = client.backup_snapshots(volume.name).get(last.name, math.inf) < backups.ABANDONED_S
    return last if is_recent and backups.may_extend(last) and not backups.damaged_link(store, last) else None


def _remove_unfinished(client: AdminClient, volume: str, store: ObjectStore, made: Backup) -> None:
    """Remove the attempts that a new backup has continued or overtaken, with their snapshots."""
    newest = max([link.name for link in made.chain], default="")
    if old := [one for one in backups.unfinished(store, made.prefix) if one.name <= newest]:
        backups.remove(store, made.prefix, old)
        _release(client, volume, store, made.prefix, {link.name for one in old for link in one.chain})


def _prune(client: AdminClient, volume: admin_pb2.Volume, store: ObjectStore, prefix: str) -> int:
    """Remove the backups beyond the volume's count, with their snapshots. Returns how many."""
    pruned = backups.prune(store, prefix, _count(volume))
    if volume.can_snapshot:
        _release(client, volume.name, store, prefix, {one.name for one in pruned})
    return len(pruned)


@contextmanager
def _store_of(client: AdminClient, volume: admin_pb2.Volume) -> Iterator[tuple[ObjectStore, str]]:
    """The volume's store and its prefix there. Raises ClientError unless this cluster owns the objects."""
    settings = VolumeSettings.parse(volume.settings_json)
    if is_local(settings.store_url) and not os.path.isdir(unquote(urlsplit(settings.store_url).path)):
        raise ClientError(
            f"the store {settings.store_url} is not on this machine; run 'keelfs volume backup run' on the machine that has it"
        )
    with closing(open_store(settings.store_url)) as store:
        claim(client, volume, store)
        yield store, _prefix(volume)


def _save(
    client: AdminClient,
    volume: admin_pb2.Volume,
    store: ObjectStore,
    prefix: str,
    now_s: float,
    base: Backup | None,
    advance: Callable[[int, int], None],
) -> Backup:
    def counted(pieces: Iterator[bytes]) -> Iterator[bytes]:
        for piece in pieces:
            advance(len(piece), 0)
            yield piece

    if not volume.can_snapshot:
        return backups.save(store, prefix, counted(client.dump(volume.name, b"")), now_s)
    name = backups.new_name(now_s)
    try:
        client.backup_snapshots(volume.name, create=[name])
        since = (base.name, bytes.fromhex(base.position)) if base is not None else ("", b"")
        made = backups.save(store, prefix, counted(client.dump(volume.name, b"", name, *since)), now_s, name, base)
        if name not in client.backup_snapshots(volume.name):
            backups.remove(store, prefix, [made])
            raise ClientError(f"backup {name} took so long that it lost its snapshot to another backup command; try again")
        return made
    except ClientError:
        with suppress(ClientError):  # the first error is the one to report
            if (kept := _resumable(client, volume, store, prefix)) is None or kept.name != name:
                _release(client, volume.name, store, prefix, [name])
        raise


def _release(client: AdminClient, volume: str, store: ObjectStore, prefix: str, ended: Collection[str] = ()) -> None:
    """Delete the snapshots that have no backup in the store, and will get none. `ended`: backups that nobody is writing."""
    ages_s = client.backup_snapshots(volume)
    complete = backups.names(store, prefix)
    oldest_s = max([age_s for name, age_s in ages_s.items() if name in complete], default=0.0)
    old = {name for name, age_s in ages_s.items() if UNDER_WAY_S < age_s < oldest_s}
    if old - complete:
        written_s = backups.written_s(store, prefix)
        recent_s = max(written_s.values(), default=0.0) - UNDER_WAY_S  # by the store's own clock
        old -= {name for name, then_s in written_s.items() if then_s > recent_s}
    settled = old | {name for name, age_s in ages_s.items() if age_s > UNSEEN_S or name in ended}
    if unused := settled - complete:
        client.backup_snapshots(volume, delete=sorted(unused))


def _release_without_backup(client: AdminClient, volume: admin_pb2.Volume) -> None:
    """While backups are off, those that somebody removes from the store must still lose their snapshots."""
    if volume.can_snapshot and volume.has_backup_snapshots:
        try:
            with _store_of(client, volume) as (store, prefix):
                _release(client, volume.name, store, prefix)
        except (ClientError, ValueError) as error:
            _log.warning("the snapshots of removed backups could not be deleted", volume=volume.name, why=str(error))


def _save_result(client: AdminClient, fields: dict[str, Any], done: Done, now_s: float) -> None:
    """Save the result. If that fails, the backup appears overdue after a while, which is reported too."""
    changes: dict[str, Any] = {}
    if done.error[:_ERROR_MAX] != fields.get("backup_error", ""):
        changes["backup_error"] = done.error[:_ERROR_MAX]
    if done.made is not None:
        changes["backup_last_s"] = int(now_s)
    if changes:
        try:
            client.set_volume(done.volume, json.dumps(changes))
        except ClientError as error:
            _log.warning("the result of a backup could not be saved", volume=done.volume, why=str(error))


class Rounds:
    """Starts a round every `every_s` seconds, from its own thread."""

    def __init__(self, every_s: float, admin: str, environment: Mapping[str, str]) -> None:
        self._every_s = every_s
        self._command = [sys.executable, "-P", "-m", "keelfs", "volume", "backup", "run", "--due", "--admin", admin]
        self._environment = dict(environment)
        self._ended = threading.Event()
        self._child: subprocess.Popen[str] | None = None
        threading.Thread(target=self._run, name="backups", daemon=True).start()

    def stop(self) -> None:
        """Start no more rounds, and terminate the current one."""
        self._ended.set()
        child = self._child
        if child is not None:
            child.terminate()

    def _run(self) -> None:
        wait_s = soon_s = min(self._every_s, FIRST_S)
        while not self._ended.wait(wait_s):
            wait_s = self._every_s
            try:
                self._child = subprocess.Popen(
                    self._command,
                    env=self._environment,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    text=True,
                    errors="replace",
                )
                said, _ = self._child.communicate()
            except OSError as error:
                _log.warning("the metadata could not be backed up", why=str(error))
                continue
            if self._child.returncode and not self._ended.is_set():
                _log.warning("the metadata could not be backed up", why=said.strip()[-500:])
                # A short failure of the store must not leave the cluster unhealthy until the next regular round.
                wait_s = soon_s
            elif said.strip():
                _log.info("backups", said=said.strip()[-500:])
