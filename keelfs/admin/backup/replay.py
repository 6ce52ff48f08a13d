"""Rebuilds the state of a Raft group from an archive: installs a base, and applies the log behind it.

The server's own code applies each record, and the chain digest must then be the one that the cluster had. Nothing is skipped in
silence: a gap or damage is an error, unless the caller has asked for a time before it.
"""

from __future__ import annotations

import asyncio
import math
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple, Self

from keelfs.admin.node.node_directory import explained
from keelfs.base.console import say, size_text, time_text
from keelfs.base.errors import ClientError
from keelfs.base.forked import Progress
from keelfs.core.cluster import catalog
from keelfs.core.cluster.catalog import FIRST
from keelfs.metaserver.backup import retention
from keelfs.metaserver.backup.archive import Archive, ArchiveDamaged, ArchiveSegment, Base, Earlier, chain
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
#: The precision of a time that a message suggests.
_TICK_NS: Final = 10**6
_NAMED_MAX: Final = 20


class BaseReplaced(ArchiveDamaged):
    """A replay cannot go on, because the running cluster has replaced its base with newer ones. Nothing is damaged."""

    def __init__(self) -> None:
        super().__init__("the cluster has replaced the backups that were being read with newer ones; repeat the command")


class LogEndsEarly(ArchiveDamaged):
    """A group's log does not lead to the wanted state. The message gives an --until that works."""


@dataclass(frozen=True, slots=True)
class RecoveryTarget:
    """A state of a Raft group: that of an earlier `backup`, that at the time of day `until_ns`, or else the latest."""

    group: int
    backup: Earlier | None = None
    until_ns: int = 0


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


def bases_for(archive: Archive, target: RecoveryTarget) -> list[Base]:
    """The bases from which the log leads to the target, the best one first. Raises ClientError if there is none."""
    bases = archive.bases(target.group)
    if target.backup is not None:
        best = retention.base_for(bases, target.backup)
    elif target.until_ns:
        best = _base_at(archive, target, bases)
    else:
        best = max(bases, default=None)
    if best is None:
        raise ArchiveDamaged(_no_state(archive, target) + " for this backup" * bool(target.backup))
    return [one for one in reversed(bases) if one.timeline == best.timeline and one <= best]


def _no_state(archive: Archive, target: RecoveryTarget) -> str:
    return f"{archive.store.url} has no state of Raft group {target.group}"


def _base_at(archive: Archive, target: RecoveryTarget, bases: list[Base]) -> Base:
    """The last base before the target's time. Raises ArchiveDamaged if there is none, or if another timeline had replaced its
    own by then: the state at that time was that one's, whose bases of that time are deleted."""
    best = next((one for one in reversed(bases) if _created_ns(archive, one) <= target.until_ns), None)
    nearest = []
    if best is not None:
        # A timeline behind the last base may be that of a failed restore. The replay refuses it only if it has a log.
        later = [one for one in archive.timelines(target.group) if best.timeline < one <= bases[-1].timeline]
        if not later or (ended_ns := archive.describe_timeline(target.group, later[0]).created_ns) > target.until_ns:
            return best
        nearest.append(ended_ns - _TICK_NS)
    times = (_created_ns(archive, one) for one in bases if best is None or one > best)
    nearest += islice((int(one) + _TICK_NS for one in times if one < math.inf), 1)
    advice = " or ".join(f"--until '{time_text(one)[:23]}'" for one in nearest)
    why = f"{_no_state(archive, target)} as of {time_text(target.until_ns)[:23]} UTC"
    raise ArchiveDamaged(f"{why}; for the nearest one, use {advice}" if advice else why)


def _is_younger(archive: Archive, base: Base, other: Base) -> bool:
    """Whether the timeline of `base` has begun after that of `other`. False if a record is lost."""
    try:
        own, others = (archive.describe_timeline(one.group, one.timeline).created_ns for one in (base, other))
    except ArchiveDamaged:
        return False
    return own >= others


def _created_ns(archive: Archive, base: Base) -> float:
    try:
        return archive.describe_base(base).created_ns
    except ArchiveDamaged:
        return math.inf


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
        self._known: list[Base | Earlier] = []  # listed before the log. Their names show how far each timeline went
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
        group = self._target.group
        self._known = [*self._archive.bases(group), *[one for one in self._archive.volumes()[1] if one.group == group]]
        self.install(bases_for(self._archive, self._target))
        self.advance()

    def install(self, bases: list[Base]) -> None:
        """Begin with the first of these bases that is intact."""
        for base in bases:
            try:
                self._install(base)
                return
            except ArchiveDamaged as damage:
                if base == bases[-1]:
                    listed = self._archive.bases(base.group)
                    if bases[0] not in listed and any(one > bases[0] for one in listed):
                        raise BaseReplaced from damage
                    raise ArchiveDamaged(f"{damage}. An earlier state may be intact; try --backup or --until") from damage
                say(f"warning: {damage}; using an older base, and more of the log")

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
        segments, beyond = self._log()
        with self._progress("applying later changes") as advance, explained(self._directory):
            try:
                is_reached = self._apply(segments, advance, on_record)
            except ArchiveDamaged as damage:
                is_reached = self.store.digest == self._digest and self._is_at_time()  # the damage is behind the target
                if not is_reached:
                    self._require_unpruned(self._archive.bases(self._target.group))
                    raise self._broken(str(damage)) from damage
            self.store.checkpoint()
        if not is_reached and not self._is_at_time():
            self._require_end(beyond)

    def _require_end(self, beyond: list[ArchiveSegment]) -> None:
        """Raise ArchiveDamaged unless the log really ends here. `beyond`: the segments that do not continue it."""
        group, timeline, at = self._target.group, self._base.timeline, self.store.index_applied
        self._require_unpruned(bases := self._archive.bases(group))
        if self._target.backup is not None or any(one.timeline == timeline for one in beyond) or self._has_lost_its_end():
            raise self._broken(f"the log of Raft group {group} has a gap after index {at}")
        replaced_ns = self._replaced_ns()
        if 0 < self._target.until_ns < replaced_ns:
            return
        if any(one.timeline > timeline for one in bases):
            raise BaseReplaced
        if beyond:
            why = f"Raft group {group} has a newer log, in timeline {beyond[-1].timeline}, but no base"
            why += ". If the cluster runs, it may still be writing that base; repeat the command later"
            raise self._broken(why, replaced_ns - _TICK_NS)

    def _has_lost_its_end(self) -> bool:
        """Whether a base or an earlier backup shows that the log once went further.

        An idle cluster can leave a base ahead of its log. So an intact base after the wanted time only causes a warning."""
        ahead = [one for one in self._known if one.timeline == self._base.timeline and one.at > self.store.index_applied]
        last = max(ahead, key=lambda one: (one.at, isinstance(one, Base)), default=None)
        if isinstance(last, Base) and 0 < self._target.until_ns < _created_ns(self._archive, last) < math.inf:
            when = time_text(self.wall_ns)[:23]
            say(f"warning: the log of Raft group {last.group} ends at {when} UTC; any later change is not restored")
            return False
        return last is not None

    def _replaced_ns(self) -> int:
        """When the next timeline began; 0 if there is none, or if its record is lost."""
        group = self._target.group
        for following in [one for one in self._archive.timelines(group) if one > self._base.timeline][:1]:
            with suppress(ArchiveDamaged):
                return self._archive.describe_timeline(group, following).created_ns
        return 0

    def _is_at_time(self) -> bool:
        """Whether the state is that of the wanted time, so that it does not matter what follows."""
        return 0 < self._target.until_ns <= self.wall_ns + _TICK_NS

    def further_groups(self) -> FurtherGroups:
        """Decide which other Raft groups a restore of this state, the first group's, brings back.

        A group that the catalog lacks was added within the last seconds, or while the first group's backups failed. But if
        its timeline is older than this one, it belongs to a history that a restore, a recovery or a promotion has left."""
        archive, known = self._archive, {one.number for one in catalog.groups(self.store)}
        found = FurtherGroups([], [], {})
        for group in sorted({one.group for one in archive.bases()} - {FIRST}):
            try:
                base = bases_for(archive, RecoveryTarget(group, until_ns=self._target.until_ns))[0]
            except ArchiveDamaged:  # it has no state of that time
                found.left_out.append(group)
            else:
                is_current = group in known or _is_younger(archive, base, self._base)
                (found.restored if is_current else found.left_out).append(group)
        for group in sorted(known - {FIRST, *found.restored}):
            found.missing[group] = [name for name, place in catalog.places(self.store) if place.group == group]
        return found

    @property
    def position(self) -> Base:
        """The group, the timeline and the index of the state."""
        return self._base._replace(at=self.store.index_applied)

    def has_more(self) -> bool:
        """Whether the store has a later state by now."""
        return any(self._log()) or max(self._archive.bases(self._target.group)).timeline != self._base.timeline

    def _log(self) -> tuple[list[ArchiveSegment], list[ArchiveSegment]]:
        """The segments that continue the state, and those that lie beyond their end."""
        at, timeline = self.store.index_applied, self._base.timeline
        listed = self._archive.segments(self._target.group, self._base._replace(at=at))
        segments = chain(at, [one for one in listed if one.timeline == timeline])
        end = segments[-1].last if segments else at
        return segments, [one for one in listed if (one.timeline, one.last) > (timeline, end)]

    def _apply(
        self, segments: list[ArchiveSegment], advance: Callable[[int, int], None], on_record: Callable[[], None]
    ) -> bool:
        """Apply the segments' records up to the target. Returns whether an earlier target was reached."""
        store, backup, total = self.store, self._target.backup, sum([one.stored.size for one in segments])
        if backup is not None:
            segments = [one for one in segments if one.after < backup.at]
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

    def _require_unpruned(self, bases: list[Base]) -> None:
        """Raise BaseReplaced if the cluster has pruned the log that continues this state. It keeps the log of a timeline from
        the first of its `bases` on, and deletes a base before its log."""
        timeline, at = self._base.timeline, self.intact_at
        first = min((one for one in bases if one.timeline >= timeline), default=None)
        if first is not None and (first.timeline, first.at) > (timeline, at):
            raise BaseReplaced

    def _broken(self, why: str, unchanged_ns: int = 0) -> LogEndsEarly:
        """An error that advises the latest time that works, because all Raft groups go back to it. `unchanged_ns`: until when
        this group is known to have had no further change."""
        before = time_text(max(self.wall_ns + _TICK_NS, unchanged_ns))[:23]
        return LogEndsEarly(f"{why}. The backups are intact up to {before} UTC; to restore that state, add --until '{before}'")


def _records(segment: changelog_pb2.ArchivedSegment, after: int) -> Iterator[changelog_pb2.Record]:
    for batch in segment.batches:
        if batch.last > after:
            raw = inflate(batch.records, batch.size) if batch.deflated else batch.records
            yield from [one for one in changelog_pb2.Records.FromString(raw).records if one.index > after]
