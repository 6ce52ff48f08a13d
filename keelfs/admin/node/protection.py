"""Computes what each volume would lose in a disaster, from the status of its Raft group's leader. No I/O.

A volume is protected against the loss of the servers if the store has its latest state. A failed or overdue rehearsal is also a
problem, because it is then unknown whether a restore works.

Only a mirror with its own store is known to survive the loss of the site, because KeelFS cannot tell where a store is located.
Having no mirror is not reported as a problem.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from keelfs.admin.node.mirror_health import fault_of
from keelfs.admin.node.problems import Level, Problem, ProblemKind
from keelfs.base import pods
from keelfs.base.wording import age_text, counted, size_text
from keelfs.core.cluster import backups
from keelfs.metaserver.mirror import site_loss
from keelfs.objects.marks import held_advice
from keelfs.protos import admin_pb2, changelog_pb2

#: The store normally lacks the last 3 s. A new leader, or a new base after a restore, takes longer.
LAG_MAX_S: Final = 60
#: Leaders rehearse every day.
UNREHEARSED_MAX_S: Final = 7 * 86400
FREE_SPACE: Final = "enlarge the store, or free space in it: `keelfs usage --bucket` shows what uses it"
_VOLUMES_NAMED: Final = 10  # in one warning
_RELEASE: Final = (
    "Removed data stays until the backups have the removal. `keelfs gc URL --delete --ahead-of-backups` frees it in a full "
    "store, but the latest backup then lacks it until it has caught up"
)
_LACKS_DATA: Final = "the latest backup may lack the data of removed files"
_LACKS_SOURCES: Final = "no backup keeps the data that was imported in place"
_NAMED_MAX: Final = 10


@dataclass(frozen=True, slots=True)
class GroupBackups:
    """The backups of a Raft group. `now_s` is the wall-clock time at its leader."""

    status: admin_pb2.BackupStatus
    volumes: tuple[admin_pb2.VolumeBackup, ...]
    now_s: int


@dataclass(frozen=True, slots=True)
class VolumeProtection:
    """What a volume would lose in a disaster.

    - `server_loss_s` is how many seconds of recent changes the backups lack, or None if they may lack everything.
    - `site_loss_s` is how many seconds the best `mirror` with its own store lacks. It is None if there is no such mirror, or if
      it also lacks older data.
    - `rehearsal_age_s` and `earlier_age_s` are the ages of the last rehearsal and the last earlier backup, or None if there has
      been none.
    - `interval_s` is the time between earlier backups, or 0 if they are off.
    - `error` describes a problem of the backups, and `mirror_note` a problem or limitation of the mirror.
    - `unchecked_backups` counts the earlier backups of the whole Raft group whose file data the last rehearsal did not check.
    - `has_sources` is set if the volume may have data that was imported in place.
    """

    volume: str
    store: str
    server_loss_s: float | None
    rehearsal_age_s: int | None
    earlier_age_s: int | None
    interval_s: int
    error: str
    site_loss_s: float | None = None
    mirror: str = ""
    mirror_note: str = ""
    unchecked_backups: int = 0
    has_sources: bool = False

    @property
    def server_loss_text(self) -> str:
        if self.server_loss_s is not None:
            return _loss_text(self.server_loss_s)
        return "what the mirror lacks" if self.mirror else "perhaps everything" if self.store else "everything"

    @property
    def site_loss_text(self) -> str:
        if self.site_loss_s is not None:
            return _loss_text(self.site_loss_s)
        if self.mirror:
            return "what the mirror lacks"
        return "everything, if the store is at the site" if self.store else "everything"

    @property
    def note(self) -> str:
        return "; ".join(filter(None, (self.error, _LACKS_SOURCES * self.has_sources, self.mirror_note)))

    @property
    def rehearsed_text(self) -> str:
        if self.rehearsal_age_s is None:
            return "never"
        return f"{age_text(self.rehearsal_age_s)} ago{', in part' if self.unchecked_backups else ''}"

    @property
    def earlier_text(self) -> str:
        if self.earlier_age_s is None:
            return "none yet" if self.interval_s else "off"
        return f"{age_text(self.earlier_age_s)} ago"


def sources_warning(volumes: Sequence[str]) -> str:
    """Return the warning for volumes that have sources."""
    names = ", ".join(volumes[:_NAMED_MAX]) + (" and others" if len(volumes) > _NAMED_MAX else "")
    return f"warning: backups and mirrors do not protect data that was imported in place, which these volumes may have: {names}"


def _loss_text(seconds: float) -> str:
    return f"the last {age_text(max(round(seconds), 1))}" if seconds else "nothing"


def of_status(status: admin_pb2.StatusReply) -> GroupBackups | None:
    """The state of the backups in a node's status; None unless it leads a cluster that owns its data."""
    if not status.HasField("backup"):
        return None
    return GroupBackups(status.backup, tuple(status.backups), status.time_ns // 10**9)


def of_volumes(group: GroupBackups, mirrors: Sequence[changelog_pb2.KnownMirror]) -> Iterator[VolumeProtection]:
    status = group.status
    error = next((brief for brief, _ in _group_problems(group)), "")
    loss_s = status.lag_ms / 1000 if status.has_state else None
    for backup in group.volumes:
        rehearsed_s = 0 if backup.is_unrehearsed else status.rehearsed_s
        ages = [max(group.now_s - then_s, 0) if then_s else None for then_s in (rehearsed_s, backup.last_s)]
        protection = VolumeProtection(
            backup.volume,
            status.store,
            loss_s,
            ages[0],
            ages[1],
            backup.interval_s,
            "; ".join(filter(None, (error or backup.error, _LACKS_DATA * backup.lacks_data))),
            unchecked_backups=status.unchecked_backups,
            has_sources=backup.has_sources,
        )
        if (cover := site_loss.best_cover(mirrors, backup.volume)) is not None:
            faults = (fault_of(cover.mirror), cover.mirror.lacks.get(backup.volume, ""))
            note = "; ".join(f"the mirror {fault}" for fault in faults if fault)
            protection = replace(protection, site_loss_s=cover.lacks_s, mirror=cover.mirror.cluster, mirror_note=note)
        yield protection


def problems(group: GroupBackups, in_pods: bool | None = None) -> Iterator[Problem]:
    """Judge the backups of a Raft group, for health.py."""
    group_problems = [problem for _, problem in _group_problems(group, in_pods)]
    yield from group_problems
    if group.volumes and not group.status.has_state and not group_problems:
        text = "the leader has not found or written a complete backup yet"
        yield Problem(ProblemKind.UNCONFIRMED, "", text, "wait a minute", Level.UNKNOWN)
    if group.status.rehearsal_warning:
        text = f"the last rehearsal of a restore warns: {group.status.rehearsal_warning}"
        advice = "run `keelfs backup verify` where all stores can be reached"
        yield Problem(ProblemKind.REHEARSAL_INCOMPLETE, "", text, advice, Level.OK)
    if group.status.unchecked_backups:
        unchecked = counted(group.status.unchecked_backups, "earlier backup", "earlier backups")
        text = f"the last rehearsal of a restore did not check the file data of {unchecked}"
        advice = "this is normal after a return to an older state; to check a backup, restore it as a new volume"
        yield Problem(ProblemKind.REHEARSAL_INCOMPLETE, "", text, advice, Level.OK)
    for backup in group.volumes:
        if backup.lacks_data:
            text = f"volume {backup.volume} has deleted ahead of the backups, so {_LACKS_DATA}"
            yield Problem(ProblemKind.BACKUP_FAILING, backup.volume, text, "this ends when the backups have caught up")
        if backup.error:
            text = f"volume {backup.volume} gets no earlier backups: {backup.error}"
            yield Problem(
                ProblemKind.BACKUP_FAILING, backup.volume, text, "the leader keeps trying; `keelfs backup run` tries now"
            )


def _group_problems(group: GroupBackups, in_pods: bool | None = None) -> Iterator[tuple[str, Problem]]:
    """Yield the problems that affect all volumes of a group, the worst first, each with a short text for the volumes' notes."""
    status, lag_s = group.status, group.status.lag_ms // 1000
    if status.intended_store:
        text = f"the promotion of this mirror is unfinished: its backups still go to its source's store, {status.store}"
        advice = f"run `keelfs mirror promote` again, which moves them to {status.intended_store}"
        yield "the backups still go to the source's store", Problem(ProblemKind.BACKUP_MISSING, "", text, advice)
    if status.error or lag_s > LAG_MAX_S:
        reason = status.error or f"{status.store} is too slow, or does not answer"
        advice = (
            "the leader keeps trying, and meanwhile deletes no data. Every server needs the "
            f"store, free space in it, and its credentials ({pods.store_keys(in_pods)})"
        )
        summary = f"the backups lack the last {age_text(lag_s)}" if lag_s else "the backups do not work"
        text = f"{summary if status.has_state else 'the backups lack a current state'}: {reason}"
        kind = ProblemKind.BACKUP_FAILING if status.has_state else ProblemKind.BACKUP_MISSING
        advice = f"{FREE_SPACE}. {_RELEASE}" if status.is_full else advice
        yield status.error or "the backups are behind", Problem(kind, "", text, advice)
    elif not status.store and group.volumes:
        volumes = f"volume {group.volumes[0].volume}" if len(group.volumes) == 1 else counted(len(group.volumes), "", "volumes")
        text = f"no backup protects {volumes} against the loss of the servers"
        remedy = "run `keelfs backup setup SERVER --store STORE`"
        yield "no backups are set up", Problem(ProblemKind.BACKUP_MISSING, "", text, remedy)
    age_s = backups.unrehearsed_s(group.now_s, rehearsed_s=status.rehearsed_s, since_s=status.since_s)
    if status.rehearsal_error:
        text = f"the last rehearsal of a restore has failed: {status.rehearsal_error}"
        advice = "see the details with `keelfs backup verify`; the leader replaces a damaged latest state"
        yield "the last rehearsal has failed", Problem(ProblemKind.REHEARSAL_FAILED, "", text, advice)
    elif status.store and age_s > UNREHEARSED_MAX_S:
        text = f"no restore was rehearsed for {age_text(age_s)}"
        advice = "run `keelfs backup verify`, and check the leader's log and its option --rehearsal-interval"
        yield "a rehearsal is overdue", Problem(ProblemKind.REHEARSAL_FAILED, "", text, advice)


def _held_after_start(held: admin_pb2.HeldData) -> Problem:
    names, others = held.volumes[:_VOLUMES_NAMED], len(held.volumes) - _VOLUMES_NAMED
    whose = f" of {'volume' if len(names) == 1 else 'volumes'} {', '.join(names)}" if names else ""
    whose += f" and {others} more" if others > 0 else ""
    text = (
        f"{size_text(held.bytes)} of deleted data{whose} stay in the store for as long as the trash keeps files, because the "
        "servers have started, and cannot tell a reboot from a clone"
    )
    advice = held_advice(names[0] if names else "VOLUME") + (", and likewise for the others" if len(names) > 1 else "")
    return Problem(ProblemKind.DELETIONS_HELD, "start", text, f"wait, or, {advice}")


def held_deletions(held: admin_pb2.HeldData) -> Problem:
    """Describe what keeps deleted data in the store, and how to free that space."""
    if held.after_start:
        return _held_after_start(held)
    text = f"{size_text(held.bytes)} of deleted data stay in the store"
    mirror = held.mirror[:8]
    if not mirror:
        advice = "repair or enlarge their store, or choose another with `keelfs backup setup SERVER --store STORE`"
        return Problem(ProblemKind.DELETIONS_HELD, "", f"{text} for the backups, which are behind", f"{advice}. {_RELEASE}")
    advice = (
        "let it catch up; `keelfs mirror status` there says what it waits for. To free the space without it, stop it and run "
        f"`keelfs mirror forget {mirror} SERVER`"
    )
    return Problem(ProblemKind.DELETIONS_HELD, held.mirror, f"{text} for the mirror {mirror}, which is away or behind", advice)
