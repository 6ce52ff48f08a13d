"""Says what each volume would lose in a disaster, by what its Raft group's leader reports. Pure.

A volume is protected against the loss of the servers if the store has its latest state. A rehearsal that has failed, or none
for long, is a problem too, because nobody knows then whether a restore works.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from keelfs.admin.node.problems import Kind, Problem
from keelfs.base.console import age_text, counted
from keelfs.protos import admin_pb2

#: The store normally lacks the last 3 s. A new leader, or a new base after a restore, takes longer.
LAG_MAX_S: Final = 60
#: Leaders rehearse every day.
UNREHEARSED_MAX_S: Final = 7 * 86400


@dataclass(frozen=True, slots=True)
class GroupBackups:
    """The backups of a Raft group. `now_s`: the time of day at its leader."""

    status: admin_pb2.BackupStatus
    volumes: tuple[admin_pb2.VolumeBackup, ...]
    now_s: int


@dataclass(frozen=True, slots=True)
class VolumeProtection:
    """`server_loss_s`: the changes of so many last seconds would be lost with all servers; None: perhaps all. The ages are in
    seconds, and None if there was no rehearsal, or no earlier backup. `interval_s`: between earlier backups; 0: none are made.
    `error`: what is wrong."""

    volume: str
    store: str
    server_loss_s: float | None
    rehearsal_age_s: int | None
    earlier_age_s: int | None
    interval_s: int
    error: str

    @property
    def server_loss_text(self) -> str:
        if self.server_loss_s is None:
            return "perhaps everything" if self.store else "everything"
        return f"the last {age_text(max(round(self.server_loss_s), 1))}" if self.server_loss_s else "nothing"

    @property
    def rehearsed_text(self) -> str:
        return "never" if self.rehearsal_age_s is None else f"{age_text(self.rehearsal_age_s)} ago"

    @property
    def earlier_text(self) -> str:
        return (
            ("none yet" if self.interval_s else "off") if self.earlier_age_s is None else f"{age_text(self.earlier_age_s)} ago"
        )


def of_status(status: admin_pb2.StatusReply) -> GroupBackups | None:
    """None unless the node leads a cluster that owns its data."""
    return GroupBackups(status.backup, tuple(status.backups), status.time_ns // 10**9) if status.HasField("backup") else None


def of_volumes(group: GroupBackups) -> Iterator[VolumeProtection]:
    status = group.status
    loss_s = status.lag_ms / 1000 if status.has_state else None
    error = status.error or (status.rehearsal_error and "the last rehearsal has failed")
    for one in group.volumes:
        ages = [max(group.now_s - then_s, 0) if then_s else None for then_s in (status.rehearsed_s, one.last_s)]
        yield VolumeProtection(one.volume, status.store, loss_s, ages[0], ages[1], one.interval_s, error or one.error)


def problems(group: GroupBackups) -> Iterator[Problem]:
    status, lag_s = group.status, group.status.lag_ms // 1000
    if status.error or lag_s > LAG_MAX_S:
        why = status.error or f"{status.store} is too slow, or does not answer"
        advice = (
            "the leader keeps trying, and deletes no data meanwhile. Every server needs the store and its credentials "
            "(under systemd: in /etc/keelfs/meta-NAME.env)"
        )
        what = f"the backups lack the last {age_text(lag_s)}" if lag_s else "the backups do not work"
        yield Problem(
            Kind.BACKUP_MISSING, "", f"{what if status.has_state else 'the backups lack a current state'}: {why}", advice
        )
    elif not status.store and group.volumes:
        which = f"volume {group.volumes[0].volume}" if len(group.volumes) == 1 else counted(len(group.volumes), "", "volumes")
        text = f"no backup protects {which} against the loss of the servers"
        yield Problem(Kind.BACKUP_MISSING, "", text, "run `keelfs backup setup --store STORE`")
    for one in group.volumes:
        if one.error:
            text = f"volume {one.volume} gets no earlier backups: {one.error}"
            yield Problem(Kind.BACKUP_MISSING, one.volume, text, "the leader keeps trying; `keelfs backup run` tries now")
    if status.rehearsal_error:
        text = f"the last rehearsal of a restore has failed: {status.rehearsal_error}"
        yield Problem(
            Kind.REHEARSAL_FAILED,
            "",
            text,
            "see the details with `keelfs backup verify`; the leader replaces a damaged latest state",
        )
    elif status.store and (age_s := group.now_s - (status.rehearsed_s or status.since_s)) > UNREHEARSED_MAX_S:
        advice = "run `keelfs backup verify`, and check the leader's log and its option --rehearsal-interval"
        yield Problem(Kind.REHEARSAL_FAILED, "", f"no restore was rehearsed for {age_text(age_s)}", advice)


def warnings(group: GroupBackups) -> tuple[Problem, ...]:
    if not (text := group.status.rehearsal_warning):
        return ()
    advice = "run `keelfs backup verify` where all stores can be reached"
    return (Problem(Kind.REHEARSAL_FAILED, "", f"the last rehearsal of a restore warns: {text}", advice),)
