"""Finds the archive that a command means, and the backups in it. If a name could mean two things, it shows both and asks."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, NoReturn

from keelfs.admin.stores import backup_setup
from keelfs.base.console import command, say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.wording import counted, second_text
from keelfs.client.volume_url import SCHEME
from keelfs.metaserver.backup import inventory
from keelfs.metaserver.backup.archive import Archive, ArchiveDamaged, Earlier, Latest, archives_in, chain
from keelfs.metaserver.backup.restore_plan import RecoveryTarget
from keelfs.objects.key_source import KeyUnusable
from keelfs.objects.object_store import ObjectStore, store_errors
from keelfs.objects.stores import open_store
from keelfs.protos import admin_pb2

#: The name of the backup that follows the cluster continuously.
LATEST = "latest"


@dataclass(frozen=True, slots=True)
class OpenedArchive:
    """An archive, and the URL through which it was opened."""

    archive: Archive
    url: str


class Backup(NamedTuple):
    """A volume's latest state, or an earlier backup. `is_damaged`: its description is, so `about` is incomplete."""

    entry: Latest | Earlier
    about: admin_pb2.Backup
    is_damaged: bool = False

    @property
    def name(self) -> str:
        return self.about.name or LATEST

    @property
    def warning(self) -> str:
        """What to tell the user if it `is_damaged`."""
        advice = f"you can still restore it with --volume {self.about.volume}"
        return f"the description of backup {self.name} of volume {self.about.volume} is damaged; {advice}"

    def is_of(self, volume: str) -> bool:
        """Whether its volume has this name or uuid."""
        return volume in (self.about.volume, self.about.uuid)


class WritingCluster(NamedTuple):
    """The Raft cluster that has written a latest state. `admins`: its admin addresses then, with commas. `written_s`: when, in
    seconds since the epoch."""

    cluster_id: str
    admins: str
    written_s: int


def is_store(text: str) -> bool:
    """Whether an argument names an object store, and not a server or a path on a mount."""
    return "://" in text and not text.startswith(SCHEME)


@contextlib.contextmanager
def of_cluster(settings: admin_pb2.BackupSettings | admin_pb2.SetBackupsReply) -> Iterator[OpenedArchive]:
    """The archive of a running cluster. Raises ClientError, also for errors of the store later."""
    if not settings.store:
        raise ClientError(f"this cluster makes no backups; set them up with: {command('backup', 'setup', '--store', 'STORE')}")
    with _opened(settings.store) as store:
        yield OpenedArchive(Archive(store, settings.archive, settings.secret), settings.store)


@contextlib.contextmanager
def in_store(url: str, cluster: str, key_file: Path | None) -> Iterator[OpenedArchive]:
    """The only current archive in a store, or that with the ID `cluster`. Raises ClientError, also for later store errors."""
    with _opened(url) as store:
        found = archives_in(store)
        cluster = cluster or _continued(store, found, key_file)
        if cluster not in found and (cluster or len(found) != 1):
            raise _undecided(url, store, found, cluster, key_file)
        name = cluster or next(iter(found))
        yield OpenedArchive(Archive(store, name, backup_setup.read_key(found[name], key_file)), url)


def _continued(store: ObjectStore, keys: dict[str, str], key_file: Path | None) -> str:
    """Among several archives with one recovery key, as after a failback, the only one that has not ended; otherwise empty."""
    if len(keys) > 1 and len(key_names := set(keys.values())) == 1:
        with contextlib.suppress(KeyUnusable):
            key = backup_setup.read_key(key_names.pop(), key_file)
            if len(current := [name for name in keys if not Archive(store, name, key).ending()]) == 1:
                return current[0]
    return ""


def require_choice(url: str, key_file: Path | None) -> NoReturn:
    """Raise the ClientError that shows the archives in a store, even if there is only one."""
    with _opened(url) as store:
        raise _undecided(url, store, archives_in(store), "", key_file)


def _undecided(url: str, store: ObjectStore, found: dict[str, str], cluster: str, key_file: Path | None) -> ClientError:
    if not found:
        why = f"{url} has no backups; `keelfs status` of a cluster names the store that has them"
        return ClientError(why, exit_code=ExitCode.NO_VOLUME)
    lines = [f"  {name}  {summary(store, name, key, key_file)}" for name, key in found.items()]
    what = f"no backups of cluster {cluster}" if cluster else f"the backups of {counted(len(found), 'cluster', 'clusters')}"
    return ClientError("\n".join([f"{url} has {what}; choose one with --cluster:", *lines]), exit_code=ExitCode.USAGE)


@contextlib.contextmanager
def _opened(url: str) -> Iterator[ObjectStore]:
    with store_errors("the store of the backups does not work"), contextlib.closing(open_store(url, create=False)) as store:
        yield store


def summary(store: ObjectStore, name: str, key_name: str, key_file: Path | None) -> str:
    """What helps to recognize the cluster of an archive."""
    try:
        archive = Archive(store, name, backup_setup.read_key(key_name, key_file))
        if (writer := last_writer(archive, 1)) is None:
            return "is empty"
        ending = archive.ending()
        volumes = ", ".join(one.volume for one in archive.describe(archive.volumes()[0][:5]))
        facts = f"at {writer.admins}, last written {second_text(writer.written_s)}, with {volumes or 'no volumes'}"
        return f"{facts}; since then, {ending}" if ending else facts
    except KeyUnusable:
        return f"needs the recovery key {key_name}"
    except ArchiveDamaged as damage:
        return str(damage)


def why_outdated(archive: Archive) -> str:
    """Say that the cluster has stopped writing to this archive, and why; empty if it has not. Raises ObjectStoreError."""
    ending = archive.ending()
    return ending and f"these backups are not the cluster's newest: {ending}"


def last_writer(archive: Archive, group: int) -> WritingCluster | None:
    """Who has written the latest state of a Raft group; None if no base can be read."""
    for base in reversed(archive.bases(group)):
        with contextlib.suppress(ArchiveDamaged):  # a replay reports it
            about = archive.describe_base(base)
            found = WritingCluster(about.cluster_id, about.admins, about.created_ns // 10**9)
            for last in chain(base.at, [one for one in archive.segments(group, base) if one.timeline == base.timeline])[-1:]:
                found = found._replace(written_s=int(last.stored.modified_s))
                with contextlib.suppress(ArchiveDamaged):
                    found = found._replace(admins=next(archive.read_segments([last])).admins)
            return found
    return None


def backups(archive: Archive, volume: str = "") -> list[Backup]:
    """The backups of all volumes, or of those with this name or uuid. They come by volume, and then oldest first. Prints a
    warning for each damaged description."""
    entries = _listed(archive)
    if volume:  # a name is only in the contents, and one entry for each volume tells it
        samples = archive.intact_descriptions(list({entry.uuid: entry for entry in entries}.values()))
        others = {entry.uuid for entry, about in samples.items() if not Backup(entry, about).is_of(volume)}
        entries = [one for one in entries if one.uuid not in others]
    found = described(archive, entries)
    for backup in found:
        if backup.is_damaged:
            say(f"warning: {backup.warning}")
    found = [backup for backup in found if not volume or backup.is_of(volume)]
    groups = {one.entry.group for one in found if isinstance(one.entry, Latest)}
    writers = {group: last_writer(archive, group) for group in groups}
    for one in found:
        if isinstance(one.entry, Latest) and (writer := writers[one.entry.group]) is not None:
            one.about.created_s = writer.written_s
    return sorted(found, key=lambda one: (one.about.volume, one.about.uuid))


def _listed(archive: Archive, uuid: str = "") -> list[Latest | Earlier]:
    latest, earlier = archive.volumes(uuid)
    return [*earlier, *latest]


def described(archive: Archive, entries: Sequence[Latest | Earlier]) -> list[Backup]:
    """Describe entries. If one cannot be read, its volume is listed again, because the cluster may have replaced or removed it.
    Otherwise it is damaged, but its signed name has all that a restore needs."""
    intact = archive.intact_descriptions(entries)
    incomplete = {entry.uuid for entry in entries if entry not in intact}
    result = [Backup(entry, about) for entry, about in intact.items() if entry.uuid not in incomplete]
    for uuid in sorted(incomplete):
        intact = archive.intact_descriptions(listed := _listed(archive, uuid))
        result += [Backup(entry, intact[entry]) if entry in intact else _guessed(archive, entry) for entry in listed]
    return result


def _guessed(archive: Archive, entry: Latest | Earlier) -> Backup:
    about = archive.guess_description(entry)
    about.ends_timeline = isinstance(entry, Earlier)  # unknown. With this value, a restore searches for its store
    return Backup(entry, about, is_damaged=True)


def why_unusable(archive: Archive, listed: Sequence[Backup]) -> list[str]:
    """One sentence for each of these backups whose base or log is incomplete."""
    earlier = [backup.entry for backup in listed if isinstance(backup.entry, Earlier)]
    of_earlier, of_groups = inventory.unusable(archive, earlier), {}
    for group in {backup.entry.group for backup in listed if isinstance(backup.entry, Latest)}:
        target = RecoveryTarget(group)
        try:
            of_groups[group] = inventory.dry_run(archive, inventory.read_listing(archive, target, earlier), target)[0].missing
        except ArchiveDamaged as damage:
            of_groups[group] = str(damage)
    return [
        f"backup {backup.name} of volume {backup.about.volume} cannot be restored: {why}"
        for backup in listed
        if (why := of_earlier.get(backup.entry) if isinstance(backup.entry, Earlier) else of_groups[backup.entry.group])
    ]


def chosen(source: OpenedArchive, volume: str, name: str) -> Backup:
    """One backup of the volume with this name or uuid. Raises ClientError unless exactly one fits."""
    every = backups(source.archive, volume)
    fitting = list({one.about.uuid: one for one in every if one.name == name}.values())
    if not fitting:
        what = f"no backup {name} of volume {volume} (its newest is {every[-1].name})" if every else f"no volume {volume}"
        why = f"the backups have {what}; see them with: {command('backup', 'list', source.url)}"
        raise ClientError(why, exit_code=ExitCode.NO_VOLUME)
    if len(fitting) > 1:
        lines = [f"  {one.about.uuid}  as of {second_text(one.about.created_s)}, in {one.about.store}" for one in fitting]
        why = f"{len(fitting)} volumes are called {volume}; choose one by its uuid, with --volume:"
        raise ClientError("\n".join([why, *lines]), exit_code=ExitCode.USAGE)
    return fitting[0]
