"""Rehearses the restore of a Raft group in a temporary directory. It changes nothing in the store.

It rebuilds the latest state, compares it with the live one key by key, and checks it and its objects as fsck does. Of each
earlier backup, it checks that a base and the log lead to it. Their data is part of the state, as that of snapshots. That of a
backup without a snapshot, which only a step back in time leaves, is not checked.

Unless the last rehearsal has passed, it also rebuilds the earlier backups. An unusable one fails the rehearsal, so each later
one finds it again, until it is deleted or works.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

from keelfs.admin.backup.replay import ArchiveReplay, BaseReplaced
from keelfs.admin.backup.source import described, why_outdated
from keelfs.admin.fsck import run as fsck
from keelfs.admin.fsck.findings import Findings
from keelfs.admin.fsck.source import LiveCluster, MetadataView
from keelfs.admin_client import AdminClient, admin
from keelfs.base.errors import ClientError
from keelfs.base.forked import Progress
from keelfs.core import reads
from keelfs.core.cluster import backups
from keelfs.core.cluster.catalog import FIRST
from keelfs.core.entry import Repair
from keelfs.core.errors import CorruptState
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.backup import inventory
from keelfs.metaserver.backup.archive import Archive, ArchiveDamaged, Base, Earlier, Latest
from keelfs.metaserver.backup.restore_plan import RecoveryTarget
from keelfs.metaserver.store import marks
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.objects import policies
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import admin_pb2

_DIGEST_S: Final = 600.0  # for each range of keys
_NAMED_MAX: Final = 5
#: How often a rehearsal starts over, when a busy cluster prunes the base that it is reading.
_RESTARTS_MAX: Final = 2


@dataclass(slots=True)
class Rehearsed:
    """A rehearsal's result. `wall_ns`: the time of day of the last change. `is_damaged`: the latest state cannot be rebuilt.
    `errors`: what a restore would lack. `warnings`: what was not checked, or may do harm later. `further_groups`: for the first
    group of a cluster that does not run, the others that a restore brings back."""

    group: int
    wall_ns: int = 0
    volumes: int = 0
    inodes: int = 0
    objects: int = 0
    earlier_backups: int = 0
    is_compared: bool = False
    is_damaged: bool = False
    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    further_groups: list[int] = field(default_factory=list)


def rehearse(archive: Archive, group: int, live: AdminClient | None, progress: Progress) -> Rehearsed:
    """Rehearse a group's restore. `live`: its client, if it runs. Raises ClientError or ObjectStoreError if it cannot run."""
    for _ in range(_RESTARTS_MAX):
        with contextlib.suppress(BaseReplaced):
            return _rehearse_once(archive, group, live, progress)
    return _rehearse_once(archive, group, live, progress)


def _rehearse_once(archive: Archive, group: int, live: AdminClient | None, progress: Progress) -> Rehearsed:
    found, target = Rehearsed(group), RecoveryTarget(group)
    reach: dict[Base, int] = {}
    replayed: Base | None = None
    if live is not None:
        live.flush_backups()
    timelines = archive.timelines(group)
    with (
        tempfile.TemporaryDirectory(prefix="keelfs-verify-") as directory,
        ArchiveReplay(archive, target, Path(directory), progress) as replay,
    ):
        try:
            listing = inventory.read_listing(archive, target)  # first, so that its bases are older than all marks
            comparison = _Comparison(replay.store, _marks(live) if live is not None else [])
            replayed = replay.install(replace(listing, bases=listing.bases[-1:]))  # an older one would hide its damage
            comparison.look()
            try:
                replay.advance(comparison.look)
            except ArchiveDamaged:
                reach[replayed] = replay.intact_at
                raise
        except BaseReplaced:
            raise
        except ArchiveDamaged as damage:
            if archive.timelines(group) != timelines:  # a new timeline has no base at first
                raise BaseReplaced from damage
            found.errors, found.is_damaged = [str(damage)], True
        else:
            found.wall_ns, found.is_compared = replay.wall_ns, live is not None
            found.errors = comparison.errors()
            found.is_damaged = bool(found.errors)
            _check_state(replay.store, live, progress, found)
            if live is None and group == FIRST:
                further = replay.further_groups()
                found.further_groups = further.restored
                found.errors += further.losses()
        is_suspect = found.is_damaged or not _has_passed_before(replay.store)
    if is_suspect:
        reach |= _replay_earlier(archive, group, replayed, progress)
    if live is None and group == FIRST and (why := why_outdated(archive)):
        found.warnings.append(why)
    _check_listed(archive, reach, found)
    return found


def _marks(live: AdminClient) -> list[admin_pb2.DigestReply]:
    """The digests of all ranges of keys, each at a later index. The archive has these indexes afterwards."""
    found = [live.digest(live.mark_digest().index, _DIGEST_S)]
    while found[-1].end:
        found.append(live.digest(live.mark_digest(found[-1].index, found[-1].end).index, _DIGEST_S))
    live.flush_backups(whole_log=True)
    return found


class _Comparison:
    """Digests each range of keys when the replay reaches the state in which the cluster has digested it."""

    def __init__(self, store: LayeredStore, wanted: list[admin_pb2.DigestReply]) -> None:
        self._store = store
        self._wanted = deque(wanted)
        self._after = b""
        self._differing = 0

    def look(self) -> None:
        while self._wanted and self._wanted[0].chain == self._store.digest:
            live = self._wanted.popleft()
            with contextlib.closing(self._store.view()) as view:
                own = marks.digest_of(view, marks.KeyRange(self._after, keys=live.keys if live.end else None))
            self._after, self._differing = own.end, self._differing + (own.state != live.state)

    def errors(self) -> list[str]:
        if self._wanted:
            return ["the log in the store ends before the cluster's latest changes"]
        return ["the restored state differs from the live one; run `keelfs cluster verify`"] if self._differing else []


class _Restored:
    """Implements fsck's StateSource."""

    is_current = True

    def __init__(self, store: LayeredStore, live: AdminClient | None) -> None:
        self._store = store
        self._live = live

    @contextlib.contextmanager
    def view(self, progress: Progress) -> Iterator[MetadataView]:
        yield MetadataView(self._store, self._store.index_applied)

    def held_now(self, slices: set[int], progress: Progress) -> set[int]:
        return slices if self._live is None else LiveCluster(self._live, partial(admin)).held_now(slices, progress)

    def execute(self, op: Repair) -> None:
        raise ClientError("a backup cannot be repaired")


def run_fsck(store: LayeredStore, live: AdminClient | None, progress: Progress, options: fsck.FsckOptions) -> Findings:
    """Run fsck on a restored state and its objects. Raises ClientError."""
    return fsck.run(_Restored(store, live), options, progress, lambda _: None)


def _check_state(store: LayeredStore, live: AdminClient | None, progress: Progress, found: Rehearsed) -> None:
    """Check a restored state and its objects. Raises ClientError."""
    findings = run_fsck(store, live, progress, fsck.FsckOptions())
    found.volumes, found.inodes, found.objects = sum(1 for _ in reads.volumes(store)), findings.inodes, findings.objects
    found.warnings += findings.trouble[:_NAMED_MAX]
    _check_policies(store, found)
    if findings.counts:
        found.errors.append(_summary(findings))


def _check_policies(txn: ReadTxn, found: Rehearsed) -> None:
    """Check what the buckets of the volumes and of the backups would do to their objects."""
    settings = backups.settings(txn)
    prefixes: dict[str, set[str]] = {settings.store: set()} if settings is not None and settings.store else {}
    for volume in reads.volumes(txn):
        own = VolumeSettings.parse(volume.settings_json)
        prefixes.setdefault(own.store_url, set()).update(prefix for _, prefix in own.objects(volume.name).prefixes())
    for url, below in prefixes.items():
        for one in policies.check(url, prefixes=below):
            if not one.is_unknown:  # `keelfs doctor` says what cannot be read
                (found.errors if one.is_fatal else found.warnings).append(one.text)


def _summary(findings: Findings) -> str:
    first = findings.found[0]
    example = f"{first.text}, of {first.paths[0]}" if first.paths else first.text
    return f"{findings.counts.total()} errors in the restored state, such as: {example}; `keelfs fsck` lists them all"


def _has_passed_before(txn: ReadTxn) -> bool:
    """Whether this state records a last rehearsal without errors."""
    try:
        last = backups.rehearsal(txn)
    except CorruptState:
        return False
    return bool(last.at_s) and not last.error


def _replay_earlier(archive: Archive, group: int, replayed: Base | None, progress: Progress) -> dict[Base, int]:
    """Rebuild the last earlier backup of each base but `replayed`. Returns the last intact index for each base that fails."""
    listed, reach = archive.volumes()[1], {}
    for base, (*_, last) in inventory.by_base(archive.bases(group), listed).items():
        if base is None or base == replayed:
            continue
        with (
            tempfile.TemporaryDirectory(prefix="keelfs-verify-") as directory,
            ArchiveReplay(archive, RecoveryTarget(group, last), Path(directory), progress) as replay,
        ):
            try:
                replay.run()
            except ArchiveDamaged:
                reach[base] = replay.intact_at
    return reach


def _check_listed(archive: Archive, reach: dict[Base, int], found: Rehearsed) -> None:
    """Report damaged descriptions, and the backups to which no base and log lead. `reach`: the last intact index of a base
    whose replay has failed."""
    latest, earlier = archive.volumes()
    earlier = [backup for backup in earlier if backup.group == found.group]
    entries: list[Latest | Earlier] = [*earlier, *[entry for entry in latest if entry.group == found.group]]
    found.warnings += [backup.warning for backup in described(archive, entries) if backup.is_damaged][:_NAMED_MAX]
    broken = set(inventory.unusable(archive, earlier))
    for base, sharing in inventory.by_base(archive.bases(found.group), earlier).items():
        broken.update(backup for backup in sharing if base in reach and reach[base] < backup.at)
    found.earlier_backups = len(earlier)
    if broken and (broken := broken.intersection(archive.volumes()[1])):  # the others have expired meanwhile
        found.errors.append(inventory.unusable_text(broken))
