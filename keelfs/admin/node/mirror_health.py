"""The pure health rules for mirrors, at the mirror and at its source. See health.py.

A mirror reports its own verdict to its source. One with its own store protects the source, so its faults are problems there
too. The faults of other mirrors are only warnings there.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from keelfs.admin.node import missing_data
from keelfs.admin.node.problems import Level, Problem, ProblemKind
from keelfs.base.wording import age_text, counted, size_text
from keelfs.metaserver.mirror.site_loss import (
    LACKS_BLOCKS,
    SILENT_MAX_MS,
    STARTING,
    awaited_advice,
    awaited_text,
    lost_advice,
    rebuild_advice,
)
from keelfs.protos.changelog_pb2 import KnownMirror, MirrorStatusReply

#: A mirror without a leader cannot report that it is down. So its last verdict counts only for as long as an election may take.
VERDICT_AGE_MAX_MS: Final = 10_000
#: A burst of file data may take long to copy. Copying that makes no progress is reported much sooner, as an error.
DATA_LAG_MAX_MS: Final = 3_600_000

_DETAILS: Final = "see the details with `keelfs mirror status`"
_IF_RESTORED: Final = (
    "if this cluster was restored or started from an old disk, the mirror cannot follow it, and may have changes that were "
    "lost here: run `keelfs status` there before you rebuild it"
)
_NO_DATA_COPY: Final = "has the metadata, but no copy of the data, so it does not survive the loss of its source's store"


def at_mirror(mirror: MirrorStatusReply, in_pods: bool | None = None) -> Iterator[Problem]:
    """Judge a cluster as a mirror, if it is one, as a side of a switchover, or as an owner that waits or lacks data."""
    for awaited in mirror.awaited:
        yield Problem(ProblemKind.MIRROR_AWAITED, awaited.site, awaited_text(awaited), awaited_advice())
    yield from missing_data.problems(mirror.missing)
    if mirror.unfinished:
        text, _, advice = mirror.unfinished.partition("; ")
        yield Problem(
            ProblemKind.SWITCHOVER_UNFINISHED, "", text, advice, Level.DOWN if mirror.handing_over else Level.DEGRADED
        )
    if not mirror.is_mirror:
        return
    if mirror.needs_copy:
        endings = (ending(is_pod) for ending in (lost_advice, rebuild_advice) for is_pod in (False, True))
        advice = next(filter(mirror.trouble.endswith, endings), rebuild_advice(in_pods))
        reason = mirror.trouble.removesuffix(advice).rstrip(";: ")
        yield Problem(ProblemKind.MIRROR_HALTED, "", f"this mirror cannot catch up with its source: {reason}", advice)
    elif mirror.trouble:
        advice = "check the source. If it is lost, run `keelfs mirror promote` here"
        yield Problem(ProblemKind.MIRROR_BEHIND, "", f"this mirror does not follow its source: {mirror.trouble}", advice)
    elif (behind_ms := max(mirror.lag_ms, mirror.silent_ms)) > SILENT_MAX_MS:
        text = f"this mirror is {age_text(behind_ms // 1000)} behind its source"
        yield Problem(ProblemKind.MIRROR_BEHIND, "", text, _DETAILS)
    if mirror.lapsed:
        text = "the source no longer keeps deleted data for this mirror, so some files may be unreadable here"
        yield Problem(ProblemKind.MIRROR_BEHIND, "", text, "let it catch up")
    if not mirror.store:
        advice = "to protect against that, give it a store with `keelfs mirror store`"
        yield Problem(ProblemKind.MIRROR_WITHOUT_COPY, "", f"this mirror {_NO_DATA_COPY}", advice, Level.OK)
    elif reason := _missing_data_reason(mirror):
        yield Problem(ProblemKind.MIRROR_LACKS_DATA, "", f"this mirror's own store lacks data: {reason}", _DETAILS)
    elif mirror.data_trouble == STARTING:
        yield Problem(
            ProblemKind.UNCONFIRMED, "", "this mirror has not checked its own store yet", "wait a minute", Level.UNKNOWN
        )


def lag_text(mirror: MirrorStatusReply) -> str:
    entries = max(mirror.source_index - mirror.index, 0)
    if mirror.source_index and not mirror.trouble:
        return f"{entries} log entries, {mirror.lag_ms / 1000:g} s"
    return f"unknown; {f'at least {entries} log entries, and ' if entries else ''}up to {mirror.lag_ms / 1000:.0f} s"


def contact_text(mirror: MirrorStatusReply) -> str:
    return f"{mirror.silent_ms / 1000:.1f} s ago" if mirror.source_index else "not yet"


def coverage_text(mirror: MirrorStatusReply) -> str:
    """Describe which data a mirror's own store has."""
    if not mirror.data_index:
        return "not all"
    bound = "up to " if mirror.trouble else ""  # the source may have been idle
    return f"all up to index {mirror.data_index}, {bound}{mirror.data_lag_ms / 1000:g} s behind"


def pending_text(pending_bytes: int, *, is_known: bool) -> str:
    """Describe how much data a mirror has yet to copy."""
    if is_known:
        return size_text(pending_bytes)
    return f"unknown, last counted as {size_text(pending_bytes)}" if pending_bytes else "unknown, not counted yet"


def _missing_data_reason(mirror: MirrorStatusReply) -> str:
    if mirror.data_trouble not in ("", STARTING):
        return mirror.data_trouble
    if mirror.lost_blocks:
        return f"{counted(mirror.lost_blocks, 'block is', 'blocks are')} missing or damaged in the source's store"
    if not mirror.data_index:
        rest = f"{size_text(mirror.pending_bytes)} are pending" if mirror.pending_known else "and the rest is not counted yet"
        return f"the first copy is not complete, {rest}"
    return f"it is {age_text(mirror.data_lag_ms // 1000)} behind" if mirror.data_lag_ms > DATA_LAG_MAX_MS else ""


def at_source(mirrors: Sequence[KnownMirror]) -> Iterator[Problem]:
    """Judge the mirrors of a Raft group by their reports to its leader."""
    has_copy = any(mirror.covers for mirror in mirrors)
    for mirror in mirrors:
        name = f"the mirror {mirror.cluster[:8]} at {mirror.admins}"
        level = Level.DEGRADED if mirror.own_store else Level.OK
        advice = f"run `keelfs status` there. If it is gone, run `keelfs mirror forget {mirror.cluster[:8]}` here"
        if mirror.lapsed:
            text = f"{name} was away or behind for too long, so deleted data is no longer kept for it"
            yield Problem(ProblemKind.MIRROR_LAPSED, mirror.site, text, advice, level)
        elif mirror.announced:
            continue
        elif fault := fault_of(mirror) or "lacks blocks, or may lose them" * (LACKS_BLOCKS in mirror.lacks.values()):
            kind = ProblemKind.SITE_AT_RISK if mirror.own_store else ProblemKind.MIRROR_LATE
            yield Problem(kind, mirror.site, f"{name} {fault}", advice, level)
        elif mirror.own_store and not mirror.has_reported:
            text = f"{name} has not reported to this leader yet"
            yield Problem(ProblemKind.UNCONFIRMED, mirror.site, text, f"{_IF_RESTORED}. Otherwise wait a minute", Level.UNKNOWN)
        elif mirror.own_store and mirror.silent_ms > VERDICT_AGE_MAX_MS:
            text = f"{name} has not reported for {age_text(mirror.silent_ms // 1000)}"
            yield Problem(ProblemKind.UNCONFIRMED, mirror.site, text, advice, Level.UNKNOWN)
        elif mirror.trouble == STARTING:
            text = f"{name} has not checked its own store yet"
            yield Problem(ProblemKind.UNCONFIRMED, mirror.site, text, "wait a minute", Level.UNKNOWN)
        elif mirror.health == Level.UNKNOWN:
            level = Level.UNKNOWN if mirror.own_store else Level.OK
            yield Problem(ProblemKind.UNCONFIRMED, mirror.site, f"{name} reports: {mirror.problem}", advice, level)
        elif not has_copy:
            text = f"{name} {'has no complete copy of any volume' if mirror.own_store else _NO_DATA_COPY}"
            advice = f"run `keelfs mirror {'status' if mirror.own_store else 'store'}` there if it should protect this site"
            yield Problem(ProblemKind.MIRROR_WITHOUT_COPY, mirror.site, text, advice, Level.OK)


def fault_of(mirror: KnownMirror) -> str:
    """Describe why a mirror is not keeping up or is not healthy, as a phrase to follow its name. Returns "" otherwise."""
    if mirror.silent_ms > SILENT_MAX_MS:
        return f"has been silent for {'' if mirror.has_reported else 'at least '}{age_text(mirror.silent_ms // 1000)}"
    if mirror.trouble not in ("", STARTING):
        return f"reports: {mirror.trouble}"
    if mirror.lag_ms > DATA_LAG_MAX_MS:
        verb = "is" if mirror.has_reported else "has not reported to this leader yet, and may be"
        return f"{verb} {age_text(mirror.lag_ms // 1000)} behind"
    return f"is {mirror.health}: {mirror.problem}" if mirror.health in (Level.DEGRADED, Level.DOWN) else ""
