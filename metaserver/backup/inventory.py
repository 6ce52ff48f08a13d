"""Reads the store listings from which restore_plan.py plans a restore. All calls block, and raise ObjectStoreError.

The log is listed last. Otherwise a running cluster could add a base or a backup beyond the listed log, which would look like a
gap. The log is listed only from the chosen base on, because the store keeps a week or more of it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from keelfs.metaserver.backup import retention
from keelfs.metaserver.backup.archive import Archive, ArchiveDamaged, Base, Earlier
from keelfs.metaserver.backup.restore_plan import ArchiveListing, RecoveryTarget, RestorePlan, choose_base, plan_restore
from keelfs.objects.object_store import ObjectInfo

_NAMED_MAX: Final = 5


def read_listing(archive: Archive, target: RecoveryTarget, backups: Iterable[Earlier] = ()) -> ArchiveListing:
    """Read everything that a plan needs, except the log. The earlier `backups` prove how far the log once went."""
    group, bases = target.group, archive.bases(target.group)
    reached = [(backup.timeline, backup.at) for backup in backups if backup.group == group]
    begun_ns = {}
    for timeline in archive.timelines(group) if bases and target.backup is None else ():
        if timeline > bases[0 if target.until_ns else -1].timeline:
            with suppress(ArchiveDamaged):
                begun_ns[timeline] = archive.describe_timeline(group, timeline).created_ns
        # This timeline has no base now. But a writer registers only after the first base is written, so a timeline with a
        # writer was in use and has lost its base.
        if timeline > bases[-1].timeline and archive.writer(group, timeline):
            reached.append((timeline, 0))
    return ArchiveListing(archive.store.url, bases, begun_ns, reached)


def read_plan(archive: Archive, listing: ArchiveListing, target: RecoveryTarget, start: Base) -> RestorePlan:
    """List the log after `start`, and plan a restore from there. Objects that are known to be damaged count as missing."""
    segments = archive.segments(target.group, start, target.backup)
    intact = [segment for segment in segments if segment.stored not in archive.damaged]
    return plan_restore(replace(listing, segments=intact), target, start)


def dry_run(archive: Archive, listing: ArchiveListing, target: RecoveryTarget) -> tuple[RestorePlan, list[ObjectInfo]]:
    """Plan a restore without downloading the state. Returns the plan and the parts of its base. Raises ArchiveDamaged if no
    base is complete."""
    while True:
        base = choose_base(listing, target)
        try:
            parts = archive.parts(base)
            return read_plan(archive, listing, target, base), parts
        except ArchiveDamaged as damage:
            listing = replace(listing, damage={**listing.damage, base: str(damage)})


def by_base(bases: Collection[Base], backups: Iterable[Earlier]) -> dict[Base | None, list[Earlier]]:
    """Group earlier backups by the base that they need, each group in the order of the log."""
    groups: dict[Base | None, list[Earlier]] = {}
    for backup in sorted(backups, key=lambda backup: backup.at):
        groups.setdefault(retention.base_for(bases, backup), []).append(backup)
    return groups


def is_old(archive: Archive, base: Base) -> bool:
    """Whether 0.4.0 has written a base. Only that release can apply the log that follows it."""
    with suppress(ArchiveDamaged):  # a replay reports it
        return not archive.describe_base(base).is_replayable
    return False


def unusable(archive: Archive, backups: Iterable[Earlier]) -> dict[Earlier, str]:
    """Return the earlier backups whose base or log is incomplete, each with the reason.

    A backup that expires during the call may be included.
    """
    bases, reasons = archive.bases(), dict[Earlier, str]()
    for same_base in by_base(bases, backups).values():
        target = RecoveryTarget(same_base[-1].group, same_base[-1])
        listing = ArchiveListing(archive.store.url, [base for base in bases if base.group == target.group])
        try:
            plan, _ = dry_run(archive, listing, target)
            reasons |= {backup: plan.missing for backup in same_base if backup.at > plan.end}
        except ArchiveDamaged as damage:
            reasons |= dict.fromkeys(same_base, str(damage))
    return reasons


def unusable_text(backups: Collection[Earlier]) -> str:
    """Return the message for users about earlier backups that cannot be restored."""
    names = ", ".join(f"{backup.name} of volume {backup.uuid}" for backup in sorted(backups)[:_NAMED_MAX])
    return f"the store lacks the metadata of {len(backups)} earlier backups; delete them: {names}"
