"""Rehearses the restore of a Raft group in a temporary directory. It changes nothing in the store.

It rebuilds the latest state, compares it with the live state key by key, and checks it and its objects as fsck does. It
reads a random sample of the objects, and verifies them against their digests. It also
rebuilds the earlier backups, with one replay for each base that they depend on. The data of earlier backups is checked as
part of the state, where their snapshots refer to it. The data of a backup without a snapshot, which exists only after the state
has gone back in time, is not checked. The report counts these backups.

A scheduled rehearsal has limited time for earlier backups, and warns if it skips some. It skips none unless the last rehearsal
has passed. So an unusable backup that was found once fails every later rehearsal, until it is deleted or works.
"""

from __future__ import annotations

import contextlib
import math
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

from keelfs.admin.backup import later_changes
from keelfs.admin.backup.replay import ArchiveReplay, BaseReplaced
from keelfs.admin.backup.source import OpenedArchive, describe_entries, why_outdated
from keelfs.admin.fsck import run as fsck
from keelfs.admin.fsck.findings import Findings
from keelfs.admin.fsck.source import LiveCluster, MetadataView
from keelfs.base.chance import CHANCE
from keelfs.base.errors import ClientError
from keelfs.base.forked import Progress
from keelfs.core import reads
from keelfs.core.cluster import backups
from keelfs.core.cluster.catalog import FIRST
from keelfs.core.data import sources
from keelfs.core.entry import Repair
from keelfs.core.errors import CorruptState
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.backup import inventory
from keelfs.metaserver.backup.archive import Archive, ArchiveDamaged, Base, Earlier, Latest
from keelfs.metaserver.backup.restore_plan import RecoveryTarget
from keelfs.metaserver.backup.volume_backups import plan_of, snapshot_of
from keelfs.metaserver.store import marks
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.objects import policies
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import admin_pb2
from keelfs.rpc.admin_client import AdminClient, admin

_DIGEST_S: Final = 600.0  # for each range of keys
_NAMED_MAX: Final = 5
#: How many objects a rehearsal reads: at most 1 GiB by default. If one in fifty is bad, it notices with a chance of 99 %.
SAMPLE_OBJECTS: Final = 256
#: How often a rehearsal starts over, when a busy cluster prunes the base that it is reading.
_RESTARTS_MAX: Final = 2
#: How long a scheduled rehearsal keeps starting replays of earlier backups. The leader pauses in proportion to a rehearsal's
#: duration, so replaying weeks of a busy cluster's log would leave the latest state unchecked for weeks.
_EARLIER_S: Final = 3600.0


@dataclass(slots=True)
class RehearsalReport:
    """The result of a rehearsal.

    - `wall_ns` is the wall-clock time of the last change, and `newest_volume_ns` the creation time of the newest volume.
    - `unchecked_backups` counts the earlier backups whose data was not checked, because they have no snapshot. They are normal
      after a restore, so they are not among the `warnings`, which would change the exit code until they expire.
    - `is_damaged` is set if the latest state cannot be rebuilt.
    - `errors` describe what a restore would lack.
    - `warnings` describe what was not checked, or may do harm later.
    - `further_groups` lists the other Raft groups that a restore would bring back. It is set only for the first group of a
      cluster that is not running.
    - `volumes_with_sources` may have data that was imported in place, which no backup keeps.
    """

    group: int
    wall_ns: int = 0
    newest_volume_ns: int = 0
    volumes: int = 0
    inodes: int = 0
    objects: int = 0
    earlier_backups: int = 0
    unchecked_backups: int = 0
    is_compared: bool = False
    is_damaged: bool = False
    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    further_groups: list[int] = field(default_factory=list)
    volumes_with_sources: list[str] = field(default_factory=list)


def rehearse(
    archive: Archive, group: int, live: AdminClient | None, progress: Progress, *, is_scheduled: bool = False
) -> RehearsalReport:
    """Rehearse the restore of a Raft group. `live` is a client of the group if it is running.

    Raises ClientError or ObjectStoreError if the rehearsal cannot be carried out.
    """
    for _ in range(_RESTARTS_MAX):
        with contextlib.suppress(BaseReplaced):
            return _rehearse_once(archive, group, live, progress, is_scheduled)
    return _rehearse_once(archive, group, live, progress, is_scheduled)


def _rehearse_once(
    archive: Archive, group: int, live: AdminClient | None, progress: Progress, is_scheduled: bool
) -> RehearsalReport:
    report, target = RehearsalReport(group), RecoveryTarget(group)
    intact_up_to: dict[Base, int] = {}
    replayed: Base | None = None
    if live is not None:
        live.flush_backups()
    timelines = archive.timelines(group)
    _, earlier = archive.volumes()  # listed before the replay, so that it includes the creation of their snapshots
    with (
        tempfile.TemporaryDirectory(prefix="keelfs-verify-") as directory,
        ArchiveReplay(archive, target, Path(directory), progress) as replay,
    ):
        try:
            # List first, so that all listed bases are older than the live digests.
            listing = inventory.read_listing(archive, target)
            comparison = _Comparison(replay.store, _live_digests(live) if live is not None else [])
            # Allow only the newest base, because falling back to an older base would hide damage.
            replayed = replay.install(replace(listing, bases=listing.bases[-1:]))
            comparison.compare_due()
            try:
                replay.advance(comparison.compare_due)
            except ArchiveDamaged:
                intact_up_to[replayed] = replay.intact_at
                raise
        except BaseReplaced:
            raise
        except ArchiveDamaged as damage:
            if archive.timelines(group) != timelines:  # a new timeline has no base at first
                raise BaseReplaced from damage
            report.errors, report.is_damaged = [str(damage)], True
        else:
            report.wall_ns, report.is_compared = replay.wall_ns, live is not None
            report.errors = comparison.errors()
            report.is_damaged = bool(report.errors)
            if live is None and (change := later_changes.find_if_stopped(OpenedArchive(archive, archive.store.url), replay)):
                report.warnings += [str(change)] if change.is_unusual else []
            _check_state(replay.store, live, progress, report)
            with contextlib.suppress(CorruptState):  # fsck has reported it
                report.unchecked_backups = _count_without_snapshot(archive, replay.store, group, earlier)
            if live is None and group == FIRST:
                further = replay.further_groups()
                report.further_groups = further.restored
                report.errors += further.losses()
        is_suspect = report.is_damaged or not _has_passed_before(replay.store)
    limit_s = _EARLIER_S if is_scheduled and not is_suspect else math.inf
    intact_up_to |= _replay_earlier(archive, replayed, limit_s, progress, report)
    if live is None and group == FIRST and (reason := why_outdated(archive)):
        report.warnings.append(reason)
    _check_listed(archive, intact_up_to, report)
    return report


def _live_digests(live: AdminClient) -> list[admin_pb2.DigestReply]:
    """Return the live cluster's digests of all ranges of keys, each taken at a later log index than the previous one.

    The backups are then flushed, so that the archive includes these indexes.
    """
    digests = [live.digest(live.mark_digest().index, _DIGEST_S)]
    while digests[-1].end:
        digests.append(live.digest(live.mark_digest(digests[-1].index, digests[-1].end).index, _DIGEST_S))
    live.flush_backups(whole_log=True)
    return digests


class _Comparison:
    """Compares each range of keys with the live cluster's digest, when the replay reaches the state that was digested."""

    def __init__(self, store: LayeredStore, expected: list[admin_pb2.DigestReply]) -> None:
        self._store = store
        self._expected = deque(expected)
        self._after = b""
        self._differing = 0

    def compare_due(self) -> None:
        while self._expected and self._expected[0].chain == self._store.digest:
            live = self._expected.popleft()
            with contextlib.closing(self._store.view()) as view:
                restored = marks.digest_of(view, marks.KeyRange(self._after, keys=live.keys if live.end else None))
            self._after = restored.end
            self._differing += restored.state != live.state

    def errors(self) -> list[str]:
        if self._expected:
            return ["the log in the store ends before the cluster's latest changes"]
        return ["the restored state differs from the live one; run `keelfs cluster verify`"] if self._differing else []


class _Restored:
    """Presents a restored state to fsck. Implements StateSource."""

    is_current = True

    def __init__(self, store: LayeredStore, live: AdminClient | None) -> None:
        self._store = store
        self._live = live

    @contextlib.contextmanager
    def view(self, progress: Progress) -> Iterator[MetadataView]:
        yield MetadataView(self._store, self._store.index_applied)

    def still_in_use(self, slices: set[int], progress: Progress) -> set[int]:
        return slices if self._live is None else LiveCluster(self._live, partial(admin)).still_in_use(slices, progress)

    def execute(self, op: Repair) -> None:
        raise ClientError("a backup cannot be repaired")


def run_fsck(store: LayeredStore, live: AdminClient | None, progress: Progress, options: fsck.FsckOptions) -> Findings:
    """Run fsck on a restored state and its objects. Raises ClientError."""
    return fsck.run(_Restored(store, live), options, progress, lambda _: None)


def _check_state(store: LayeredStore, live: AdminClient | None, progress: Progress, report: RehearsalReport) -> None:
    """Check a restored state and its objects. Raises ClientError."""
    findings = run_fsck(store, live, progress, fsck.FsckOptions(sample=SAMPLE_OBJECTS))
    report.volumes, report.inodes, report.objects = sum(1 for _ in reads.volumes(store)), findings.inodes, findings.objects
    report.newest_volume_ns = max((volume.created_ns for volume in reads.volumes(store)), default=0)
    report.volumes_with_sources = [volume.name for volume in reads.volumes(store) if sources.has_any(volume.settings_json)]
    report.warnings += findings.trouble[:_NAMED_MAX]
    _check_policies(store, report)
    if findings.counts:
        report.errors.append(_summary(findings))


def _count_without_snapshot(archive: Archive, txn: ReadTxn, group: int, earlier: list[Earlier]) -> int:
    """Count this Raft group's backups in `earlier` that are still listed, but have no snapshot in its state."""
    latest, still_listed = archive.volumes()
    groups = {entry.uuid: entry.group for entry in latest}  # snapshots move with their volume
    volumes = {plan_of(volume).uuid: volume for volume in reads.volumes(txn)}
    return sum(
        backup.uuid not in volumes or snapshot_of(txn, volumes[backup.uuid], backup.name) is None
        for backup in set(earlier).intersection(still_listed)
        if groups.get(backup.uuid, backup.group) == group
    )


def _check_policies(txn: ReadTxn, report: RehearsalReport) -> None:
    """Check whether the policies of the buckets endanger the objects of the volumes or of the backups."""
    settings = backups.settings(txn)
    prefixes: dict[str, set[str]] = {settings.store: set()} if settings is not None and settings.store else {}
    for volume in reads.volumes(txn):
        volume_settings = VolumeSettings.parse(volume.settings_json)
        prefixes.setdefault(volume_settings.store_url, set()).update(
            prefix for _, prefix in volume_settings.objects(volume.name).prefixes()
        )
    for url, store_prefixes in prefixes.items():
        for finding in policies.check(url, prefixes=store_prefixes):
            if not finding.is_unknown:  # `keelfs doctor` reports policies that cannot be read
                (report.errors if finding.is_fatal else report.warnings).append(finding.text)


def _summary(findings: Findings) -> str:
    first = findings.details[0]
    example = f"{first.text}, of {first.paths[0]}" if first.paths else first.text
    return f"{findings.counts.total()} errors in the restored state, such as: {example}; `keelfs fsck --deep` lists them all"


def _has_passed_before(txn: ReadTxn) -> bool:
    """Whether this state records a last rehearsal without errors."""
    try:
        last = backups.rehearsal(txn)
    except CorruptState:
        return False
    return bool(last.at_s) and not last.error


def _replay_earlier(
    archive: Archive, replayed: Base | None, limit_s: float, progress: Progress, report: RehearsalReport
) -> dict[Base, int]:
    """For each base except `replayed`, rebuild the newest earlier backup that depends on it.

    Return the last intact index of each base whose replay has failed. No replay starts after `limit_s`. The backups of 0.4.0
    are skipped.
    """
    listed, intact_up_to = archive.volumes()[1], {}
    dependents = inventory.by_base(archive.bases(report.group), listed)
    bases = [base for base in dependents if base is not None and base != replayed and not inventory.is_old(archive, base)]
    CHANCE.shuffle(bases)  # so that rehearsals do not always skip the same ones
    deadline_s = time.monotonic() + limit_s
    for position, base in enumerate(bases):
        if time.monotonic() >= deadline_s:
            count = sum(len(dependents[skipped]) for skipped in bases[position:])
            report.warnings.append(f"it had no time for {count} of the earlier backups; `keelfs backup verify` rebuilds all")
            break
        with (
            tempfile.TemporaryDirectory(prefix="keelfs-verify-") as directory,
            ArchiveReplay(archive, RecoveryTarget(report.group, dependents[base][-1]), Path(directory), progress) as replay,
        ):
            try:
                replay.run()
            except ArchiveDamaged:
                intact_up_to[base] = replay.intact_at
    return intact_up_to


def _check_listed(archive: Archive, intact_up_to: dict[Base, int], report: RehearsalReport) -> None:
    """Report damaged descriptions, and backups that cannot be rebuilt from a base and the log.

    `intact_up_to` has the last intact index of each base whose replay has failed.
    """
    latest, earlier = archive.volumes()
    earlier = [backup for backup in earlier if backup.group == report.group]
    entries: list[Latest | Earlier] = [*earlier, *[entry for entry in latest if entry.group == report.group]]
    report.warnings += [backup.warning for backup in describe_entries(archive, entries) if backup.is_damaged][:_NAMED_MAX]
    broken = set(inventory.unusable(archive, earlier))
    for base, dependents in inventory.by_base(archive.bases(report.group), earlier).items():
        broken.update(backup for backup in dependents if base in intact_up_to and intact_up_to[base] < backup.at)
        if base is None or not inventory.is_old(archive, base):
            report.earlier_backups += len(dependents)
    if broken and (broken := broken.intersection(archive.volumes()[1])):  # ignore backups that have expired meanwhile
        report.errors.append(inventory.unusable_text(broken))
