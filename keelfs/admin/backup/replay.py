"""Rebuilds the state of a Raft group from an archive: installs a base, and applies the log behind it.

The server's own code applies each record, and the chain digest must then be the one that the cluster had. Nothing is skipped in
silence: a gap or damage is an error, unless the caller has asked for a time before it. restore_plan.py chooses the objects.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple, Self

from keelfs.admin.node.node_directory import explained
from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.forked import Progress
from keelfs.base.wording import size_text, time_text
from keelfs.core.cluster import catalog
from keelfs.core.cluster.catalog import FIRST
from keelfs.metaserver.backup.archive import Archive, ArchiveDamaged, ArchiveSegment, Base
from keelfs.metaserver.backup.inventory import read_listing, read_plan
from keelfs.metaserver.backup.restore_plan import TICK_NS, ArchiveListing, RecoveryTarget, choose_base, is_overtaken
from keelfs.metaserver.changelog.block import inflate
from keelfs.metaserver.replica import log_format
from keelfs.metaserver.replica.applier import Applier, Proposal
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.protos import changelog_pb2
from keelfs.raft.offline.founding import STATE_NAME

#: Changed keys in memory before a checkpoint.
_KEYS: Final = 200_000
#: An entry that failed in the cluster is in the log only if its operator has waived it.
_WAIVED: Final = range(1 << 63)
_NAMED_MAX: Final = 20


class BaseReplaced(ArchiveDamaged):
    """A replay cannot go on, because the running cluster has replaced its base with newer ones. Nothing is damaged."""

    def __init__(self) -> None:
        super().__init__("the cluster has replaced the backups that were being read with newer ones; repeat the command")


class LogEndsEarly(ArchiveDamaged):
    """A group's log does not lead to the wanted state. The message gives an --until that works."""


class FurtherGroups(NamedTuple):
    """Raft groups, by number. `left_out`: they have backups, but are no part of the wanted state. `missing`: they are part of
    it, but have no backup; with the names of their volumes."""

    restored: list[int]
    left_out: list[int]
    missing: dict[int, list[str]]

    def losses(self) -> list[str]:
        """One sentence for each group whose volumes no restore brings back."""
        return [
            f"Raft group {group} has no backup, so these volumes are lost: {', '.join(names[:_NAMED_MAX])}"
            for group, names in self.missing.items()
            if names
        ]


def _is_younger(archive: Archive, base: Base, other: Base) -> bool:
    """Whether the timeline of `base` has begun after that of `other`. False if a record or its time is lost."""
    try:
        own, others = (archive.describe_timeline(one.group, one.timeline).created_ns for one in (base, other))
    except ArchiveDamaged:
        return False
    return own >= others > 0


class ArchiveReplay:
    """A Raft group's state in `directory`/state. `wall_ns`: the time of day of its last change, or else that of its base.
    `intact_at`: the last index that is as in the cluster. Methods raise ClientError and ObjectStoreError.
    Must be closed."""

    def __init__(self, archive: Archive, target: RecoveryTarget, directory: Path, progress: Progress) -> None:
        self._archive = archive
        self._target = target
        self._directory = directory
        self._progress = progress
        self._base = Base(target.group, "", 0, "")
        self.wall_ns = self.intact_at = 0
        self._digest = b""  # what the cluster had after the last record
        with explained(directory):
            shutil.rmtree(directory / STATE_NAME, ignore_errors=True)
            self.store: Final = LayeredStore.open(directory / STATE_NAME)
        self._applier = Applier(self.store, waived=_WAIVED)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.store.close()

    def run(self) -> None:
        """Reach the target, and make the state durable."""
        self.install(read_listing(self._archive, self._target))
        self.advance()

    def install(self, listing: ArchiveListing) -> Base:
        """Begin with the best of the listed bases that is intact, and return it."""
        best = base = choose_base(listing, self._target)
        while True:
            try:
                self._install(base)
                return base
            except ArchiveDamaged as damage:
                why = str(damage)
            listing = replace(listing, damage={**listing.damage, base: why})
            try:
                base = choose_base(listing, self._target)
            except ArchiveDamaged as damage:
                bases = self._archive.bases(best.group)
                if best not in bases and any(other > best for other in bases):
                    raise BaseReplaced from damage
                raise ArchiveDamaged(f"{damage}. An earlier state may be intact; try --backup or --until") from damage
            say(f"warning: {why}; using an older base, and more of the log")

    def _install(self, base: Base) -> None:
        about = self._archive.describe_base(base)
        if about.state_bytes > (free := shutil.disk_usage(self._directory).free):
            needs = f"the metadata needs about {size_text(about.state_bytes)}, and {self._directory} has {size_text(free)} free"
            raise ClientError(f"{needs}; use a larger disk (for a temporary copy, set TMPDIR)")
        with self._progress("reading the metadata") as advance, explained(self._directory):

            def chunks() -> Iterator[bytes]:
                for chunk in self._archive.chunks(base, about):
                    advance(len(chunk), about.state_bytes)
                    yield chunk

            asyncio.run(self._applier.install(base.at, about.digest, chunks()))
        self._base, self.wall_ns, self._digest = base, about.created_ns, about.digest
        self.intact_at = base.at

    def advance(self, on_record: Callable[[], None] = lambda: None) -> None:
        """Apply the log that the store has now, up to the target. `on_record` is called after each record."""
        archive, target = self._archive, self._target
        listing = read_listing(archive, target, archive.volumes()[1] if target.backup is None else ())
        plan = read_plan(archive, listing, target, self.position)
        with self._progress("applying later changes") as advance, explained(self._directory):
            try:
                is_reached = self._apply(plan.segments, advance, on_record)
            except ArchiveDamaged as damage:
                is_reached = self.store.digest == self._digest and self._is_at_time()  # the damage is behind the target
                if not is_reached:
                    self._require_not_overtaken()
                    raise self._broken(str(damage)) from damage
            self.store.checkpoint()
        if not is_reached and not self._is_at_time():
            self._require_not_overtaken()
            if plan.missing:
                raise self._broken(plan.missing, plan.unchanged_ns)

    @property
    def position(self) -> Base:
        """The timeline and the index of the state."""
        return self._base._replace(at=self.intact_at)

    def _is_at_time(self) -> bool:
        """Whether the state is that of the wanted time, so that it does not matter what follows."""
        return 0 < self._target.until_ns <= self.wall_ns + TICK_NS

    def further_groups(self) -> FurtherGroups:
        """Decide which other Raft groups a restore of this state, the first group's, brings back.

        A group that the catalog lacks was added within the last seconds, or while the first group's backups failed. But if
        its timeline is older than this one, it belongs to a history that a restore, a recovery or a promotion has left."""
        archive, known = self._archive, {one.number for one in catalog.groups(self.store)}
        found = FurtherGroups([], [], {})
        for group in sorted({one.group for one in archive.bases()} - {FIRST}):
            target = RecoveryTarget(group, until_ns=self._target.until_ns)
            try:
                base = choose_base(read_listing(archive, target), target)
            except ArchiveDamaged:  # it has no state of that time
                found.left_out.append(group)
            else:
                is_current = group in known or _is_younger(archive, base, self._base)
                (found.restored if is_current else found.left_out).append(group)
        for group in sorted(known - {FIRST, *found.restored}):
            found.missing[group] = [name for name, place in catalog.places(self.store) if place.group == group]
        return found

    def has_more(self) -> bool:
        """Whether the store has a later state by now."""
        archive, group = self._archive, self._target.group
        return bool(archive.segments(group, self.position)) or max(archive.bases(group)).timeline != self._base.timeline

    def _apply(
        self, segments: list[ArchiveSegment], advance: Callable[[int, int], None], on_record: Callable[[], None]
    ) -> bool:
        """Apply the segments' records up to the target. Returns whether an earlier target was reached."""
        store, backup, total = self.store, self._target.backup, sum([one.stored.size for one in segments])
        for segment, archived in zip(segments, self._archive.read_segments(segments), strict=True):
            for record in _records(archived, store.index_applied):
                entry = log_format.decode_entry(record.index, record.payload)
                if (backup is not None and record.index > backup.at) or 0 < self._target.until_ns < entry.wall_ns:
                    return True
                self._applier.apply(record.index, record.term, record.payload, Proposal(*entry[1:]))
                self._digest = record.digest
                if store.digest != record.digest:
                    why = "which had another release, or damaged metadata"
                    raise ArchiveDamaged(f"record {record.index} gives another result than in the cluster, {why}")
                self.wall_ns, self.intact_at = entry.wall_ns or self.wall_ns, record.index
                on_record()
                if store.hot_keys > _KEYS:
                    store.checkpoint()
            advance(segment.stored.size, total)
        return backup is not None and store.index_applied >= backup.at

    def _require_not_overtaken(self) -> None:
        if is_overtaken(self._archive.bases(self._target.group), self._target, self.position):
            raise BaseReplaced

    def _broken(self, why: str, unchanged_ns: int = 0) -> LogEndsEarly:
        """An error that advises the latest time that works, because all Raft groups go back to it. `unchanged_ns`: until when
        this group is known to have had no further change."""
        before = time_text(max(self.wall_ns + TICK_NS, unchanged_ns))[:23]
        return LogEndsEarly(f"{why}. The backups are intact up to {before} UTC; to restore that state, add --until '{before}'")


def _records(segment: changelog_pb2.ArchivedSegment, after: int) -> Iterator[changelog_pb2.Record]:
    for batch in segment.batches:
        if batch.last > after:
            raw = inflate(batch.records, batch.size) if batch.deflated else batch.records
            yield from [one for one in changelog_pb2.Records.FromString(raw).records if one.index > after]
