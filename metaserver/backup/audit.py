"""Checks regularly that the store really holds what this leader has written, and repairs what it can.

Each audit plans a restore of the latest state, and reads back some of its objects. The earlier backups and the volumes' entries
are checked in rotation. So the cost depends on the size of the state, but not on the age of the archive.

A repair stays in its timeline, and removes no backup. So an administrator can still bring the lost objects back.
"""

from __future__ import annotations

import asyncio
from typing import Final

from keelfs.base.log import get_logger
from keelfs.core.errors import FsError
from keelfs.metaserver.backup import inventory
from keelfs.metaserver.backup.archive import OBJECT_BYTES, Archive, ArchiveDamaged, Base, Earlier
from keelfs.metaserver.backup.archiver import FAILURES, Archiver, Timeline, in_thread
from keelfs.metaserver.backup.restore_plan import ArchiveListing, RecoveryTarget
from keelfs.metaserver.backup.volume_backups import VolumeBackups
from keelfs.objects.object_store import ObjectArchived, ObjectInfo
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

#: The pause between two audits. An audit that runs longer than this is reported as too slow. So a problem is reported within
#: two minutes.
INTERVAL_S: Final = 50.0
#: One audit reads back at most READS_MAX objects, and checks at most _OLDER_BASES_MAX older bases and _VOLUMES_MAX volumes.
READS_MAX: Final = 32
_OLDER_BASES_MAX: Final = 2
_VOLUMES_MAX: Final = 4
#: After a failure of the store, the next audit comes this many times sooner.
_SOONER: Final = 5


class ArchiveCheck:
    """The findings of the audits in one archive. Methods block, and raise ObjectStoreError.

    `damage` describes what the latest state lacks, and `failure` why the last audit could not finish. `unusable` has the
    earlier backups that cannot be restored.
    """

    def __init__(self, archive: Archive) -> None:
        self.archive: Final = archive
        self.damage = self.failure = ""
        self.unusable: frozenset[Earlier] = frozenset()
        # The objects that were read back successfully. An overwritten object has a new modification time, so it is read again.
        self._intact: set[ObjectInfo] = set()
        self._due_bases: list[Base] = []
        self._assessed: set[ObjectInfo] = set()  # the damaged objects that `unusable` takes into account

    @property
    def has_new_damage(self) -> bool:
        """Whether there are damaged objects whose effect on the earlier backups is not known yet."""
        return self.archive.damaged != self._assessed

    def check_latest(self, base: Base, end: int) -> str:
        """Return why a restore from this base or a newer one cannot reach the index `end`, or "" if it can."""
        archive = self.archive
        bases = [other for other in archive.bases(base.group) if other.timeline == base.timeline and other >= base]
        if not bases:
            return f"the newest base of Raft group {base.group} is missing in {archive.store.url}"
        listing = ArchiveListing(archive.store.url, bases, reached=[(base.timeline, end)])
        try:
            plan, parts = inventory.dry_run(archive, listing, RecoveryTarget(base.group))
            self._read_back({*parts, *[segment.stored for segment in plan.segments]})
        except (ArchiveDamaged, ObjectArchived) as damage:
            return str(damage)
        # A gap after `end` is not damage: a listing may show only some of the uploads that run concurrently with it.
        return plan.missing if plan.end < end else ""

    def _read_back(self, objects: set[ObjectInfo]) -> None:
        """Read the newest of the objects that were not read before. Raises ArchiveDamaged."""
        self._intact &= objects
        size, damage = 0, None
        for info in sorted(objects - self._intact, key=lambda info: -info.modified_s)[:READS_MAX]:
            try:
                self.archive.require_intact(info.key)
                self._intact.add(info)
            except ArchiveDamaged as error:
                self.archive.damaged.add(info)
                damage = error
            if (size := size + info.size) >= OBJECT_BYTES:
                break
        if damage is not None:
            raise damage

    def check_earlier(self, backups: list[Earlier]) -> None:
        """Check some of the earlier backups, and update `unusable`.

        Each call checks the backups that have no base, those of the newest base, and those of a few older bases in rotation.
        After new damage, it checks all backups.
        """
        damaged = set(self.archive.damaged)
        groups = inventory.by_base(self.archive.bases(), backups)
        bases = sorted(filter(None, groups), key=lambda base: -base.created_ns)
        due = [base for base in self._due_bases if base in groups] or bases[1:]
        older = bases[1:] if self.has_new_damage else due[:_OLDER_BASES_MAX]
        chosen = {backup for base in (None, *bases[:1], *older) for backup in groups.get(base, ())}
        unchecked = self.unusable.intersection(backups) - chosen
        self.unusable = unchecked.union(inventory.unusable(self.archive, chosen))
        self._due_bases, self._assessed = due[_OLDER_BASES_MAX:], damaged


class Audits:
    """Runs one leadership's audits."""

    def __init__(self, archiver: Archiver, volumes: VolumeBackups) -> None:
        self._archiver = archiver
        self._volumes = volumes
        self._check: ArchiveCheck | None = None

    def _current(self) -> ArchiveCheck | None:
        """Return the findings for the current archive, or None while the archiver has no timeline."""
        if (timeline := self._archiver.timeline) is None:
            return None
        if self._check is None or self._check.archive is not timeline.archive:
            self._check = ArchiveCheck(timeline.archive)
        return self._check

    @property
    def has_state(self) -> bool:
        """Whether the store has a complete latest state, as far as is known."""
        check = self._current()
        return check is not None and not check.damage

    @property
    def error(self) -> str:
        """A description of the archive's damage, or of why it cannot be checked; empty if there is no problem."""
        if (check := self._current()) is None:
            return ""
        if check.damage:
            return f"{check.damage}; {check.failure or 'the leader is writing a new base'}"
        if unusable := [backup for backup in check.unusable if self._volumes.is_listed(backup)]:
            return inventory.unusable_text(unusable)
        if check.has_new_damage and not check.failure:
            return "some objects of the backups are damaged; the leader is checking which backups need them"
        return check.failure and f"the backups cannot be checked: {check.failure}"

    async def run(self) -> None:
        """Audit the archive until cancelled."""
        while True:
            check = self._current()
            await asyncio.sleep(INTERVAL_S / _SOONER if check and check.failure else INTERVAL_S)
            await self.audit()

    async def audit(self) -> None:
        """Check the archive once. This writes at most one base, even if the store keeps losing uploads."""
        timeline, check = self._archiver.timeline, self._current()
        if timeline is None or check is None or not self._archiver.is_on:
            return
        # Report a slow store instead of timing out. With a timeout, a hung store would leak one thread per audit.
        overdue = asyncio.get_running_loop().call_later(INTERVAL_S, setattr, check, "failure", "the store is too slow")
        try:
            damage = await self._find_damage(check, timeline)
            if await self._archiver.may_repair(timeline):
                was_emptied = await self._archiver.replace_records(timeline)
                await self._volumes.replace_entries(None if was_emptied else _VOLUMES_MAX)
                # Record the damage before the repair, after which no audit reads these objects again.
                if damage or check.has_new_damage:
                    await in_thread(timeline.archive.save_damaged, timeline.base.group)
                if damage:
                    _log.error("the store has lost a part of the backups; writing a new base", why=damage)
                    await self._archiver.replace_base(INTERVAL_S)
                    damage = await self._find_damage(check, timeline)
            await in_thread(check.check_earlier, self._volumes.listed())
            # Clear the damage only now, or the status would be ok before it lists the earlier backups that were lost.
            check.damage, check.failure = damage, ""
        except (*FAILURES, FsError, ReplicationError) as error:
            check.failure = str(error)
        finally:
            overdue.cancel()

    async def _find_damage(self, check: ArchiveCheck, timeline: Timeline) -> str:
        """Check the latest state, and report any damage at once."""
        base = timeline.base
        damage = await in_thread(check.check_latest, base, timeline.end.index)
        # If the base has changed meanwhile, the missing objects may only have been pruned.
        if self._archiver.timeline is not timeline or timeline.base != base:
            return damage and check.damage
        check.damage = damage or check.damage
        return damage
