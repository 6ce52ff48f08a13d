"""Says what each volume would lose in a disaster, by what its Raft group's leader reports. Pure.

A volume is protected against the loss of the servers if the store has its latest state. A rehearsal that has failed, or none
for long, is a problem too, because nobody knows then whether a restore works.

Only a mirror with a store of its own is known to survive the site: KeelFS cannot tell where a store is. To have no mirror is
no problem.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from keelfs.admin.node.mirror_health import fault_of
from keelfs.admin.node.problems import Level, Problem, ProblemKind
from keelfs.base.wording import age_text, counted, size_text
from keelfs.core.cluster import backups
from keelfs.metaserver.mirror import site_loss
from keelfs.protos import admin_pb2, changelog_pb2

#: The store normally lacks the last 3 s. A new leader, or a new base after a restore, takes longer.
LAG_MAX_S: Final = 60
#: Leaders rehearse every day.
UNREHEARSED_MAX_S: Final = 7 * 86400
FREE_SPACE: Final = "enlarge the store, or free space in it: `keelfs usage --bucket` shows what takes it"


@dataclass(frozen=True, slots=True)
class GroupBackups:
    """The backups of a Raft group. `now_s`: the time of day at its leader."""

    status: admin_pb2.BackupStatus
    volumes: tuple[admin_pb2.VolumeBackup, ...]
    now_s: int


@dataclass(frozen=True, slots=True)
class VolumeProtection:
    """What a volume would lose. `server_loss_s`: the backups lack the changes of so many last seconds; None: perhaps all.
    `site_loss_s`: the same for the best `mirror` that has a store of its own; None: there is none, or it lacks older data too.
    The ages are in seconds, and None if there was no rehearsal, or no earlier backup. `interval_s`: between earlier backups; 0:
    none are made. `error`: what is wrong with the backups. `mirror_note`: what is wrong with that mirror, or limits its use."""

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
        return "; ".join(filter(None, (self.error, self.mirror_note)))

    @property
    def rehearsed_text(self) -> str:
        return "never" if self.rehearsal_age_s is None else f"{age_text(self.rehearsal_age_s)} ago"

    @property
    def earlier_text(self) -> str:
        return (
            ("none yet" if self.interval_s else "off") if self.earlier_age_s is None else f"{age_text(self.earlier_age_s)} ago"
        )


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
    for one in group.volumes:
        ages = [max(group.now_s - then_s, 0) if then_s else None for then_s in (status.rehearsed_s, one.last_s)]
        found = VolumeProtection(one.volume, status.store, loss_s, ages[0], ages[1], one.interval_s, error or one.error)
        if (cover := site_loss.best_cover(mirrors, one.volume)) is not None:
            in_part = "cannot be promoted, only dumped" * cover.mirror.in_part
            faults = (fault_of(cover.mirror) or in_part, cover.mirror.lacks.get(one.volume, ""))
            note = "; ".join(f"the mirror {fault}" for fault in faults if fault)
            found = replace(found, site_loss_s=cover.lacks_s, mirror=cover.mirror.cluster, mirror_note=note)
        yield found


def problems(group: GroupBackups) -> Iterator[Problem]:
    """Judge the backups of a Raft group, for health.py."""
    yield from (of_group := [problem for _, problem in _group_problems(group)])
    if group.volumes and not group.status.has_state and not of_group:
        text = "the leader has not found or written a complete backup yet"
        yield Problem(ProblemKind.UNCONFIRMED, "", text, "wait a minute", Level.UNKNOWN)
    if group.status.rehearsal_warning:
        text = f"the last rehearsal of a restore warns: {group.status.rehearsal_warning}"
        advice = "run `keelfs backup verify` where all stores can be reached"
        yield Problem(ProblemKind.REHEARSAL_INCOMPLETE, "", text, advice, Level.OK)
    for one in group.volumes:
        if one.error:
            text = f"volume {one.volume} gets no earlier backups: {one.error}"
            yield Problem(
                ProblemKind.BACKUP_FAILING, one.volume, text, "the leader keeps trying; `keelfs backup run` tries now"
            )


def _group_problems(group: GroupBackups) -> Iterator[tuple[str, Problem]]:
    """The problems that concern all volumes of a group, the worst first. Each comes with a few words for a volume's note."""
    status, lag_s = group.status, group.status.lag_ms // 1000
    if status.intended_store:
        text = f"the promotion of this mirror is unfinished: its backups still go to its source's store, {status.store}"
        advice = f"run `keelfs mirror promote` again, which moves them to {status.intended_store}"
        yield "the backups still go to the source's store", Problem(ProblemKind.BACKUP_MISSING, "", text, advice)
    if status.error or lag_s > LAG_MAX_S:
        why = status.error or f"{status.store} is too slow, or does not answer"
        advice = (
            "the leader keeps trying, and meanwhile deletes data only from stores that are full. Every server needs the "
            "store, free space in it, and its credentials (under systemd: in /etc/keelfs/meta-NAME.env)"
        )
        what = f"the backups lack the last {age_text(lag_s)}" if lag_s else "the backups do not work"
        text = f"{what if status.has_state else 'the backups lack a current state'}: {why}"
        kind = ProblemKind.BACKUP_FAILING if status.has_state else ProblemKind.BACKUP_MISSING
        yield status.error or "the backups are behind", Problem(kind, "", text, FREE_SPACE if status.is_full else advice)
    elif not status.store and group.volumes:
        which = f"volume {group.volumes[0].volume}" if len(group.volumes) == 1 else counted(len(group.volumes), "", "volumes")
        text = f"no backup protects {which} against the loss of the servers"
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


def held_deletions(held: admin_pb2.HeldData) -> Problem:
    """Say who keeps deleted data in the store, and how to free it."""
    text, mirror = f"{size_text(held.bytes)} of deleted data stay in the store", held.mirror[:8]
    if not mirror:
        advice = "repair or enlarge their store, or choose another with `keelfs backup setup SERVER --store STORE`"
        return Problem(ProblemKind.DELETIONS_HELD, "", f"{text} for the backups, which are behind", advice)
    advice = (
        "let it catch up; `keelfs mirror status` there says what it waits for. To free the space without it, stop it and run "
        f"`keelfs mirror forget {mirror} SERVER`"
    )
    return Problem(ProblemKind.DELETIONS_HELD, held.mirror, f"{text} for the mirror {mirror}, which is away or behind", advice)
