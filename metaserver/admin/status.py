"""The status of a running server."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from keelfs import __version__
from keelfs.base.paced import paced
from keelfs.core import keys, numbers, quarantine, reads
from keelfs.core.cluster import formats, mirror, succession
from keelfs.core.errors import CorruptState
from keelfs.core.model import Volume
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.activity import claims
from keelfs.metaserver.activity.usage import usage_of
from keelfs.metaserver.admin import backup_admin, evidence
from keelfs.metaserver.data.store_watch import lost_text
from keelfs.metaserver.groups import referrals
from keelfs.metaserver.leader.elected_state import ElectedState
from keelfs.metaserver.leader.leader_state import LeaderState
from keelfs.metaserver.leader.leadership import Leadership
from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.mirror import known_mirrors
from keelfs.metaserver.replica.directory_paths import DirectoryPaths
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.metaserver.settings import store_lost
from keelfs.protos import admin_pb2, changelog_pb2
from keelfs.tls import certificate_expiry

if TYPE_CHECKING:
    from keelfs.tls.verified import Verified

_PATH_ENTRIES_MAX: Final = 10_000  # read to find the names of directories
#: The most queue entries counted for a status; a longer queue is reported as at least this.
_COUNT_MAX: Final = 100_000
_PAGE: Final = 1000
_OVERHEADS_MAX: Final = 20


def rss_bytes() -> int:
    """Resident memory of this process."""
    try:
        return int(Path("/proc/self/statm").read_text("ascii").split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except (OSError, IndexError, ValueError):
        return 0


async def pending_deletion_pages(txn: ReadTxn, size: int) -> AsyncIterator[list[reads.PendingDeletion]]:
    """The delete queue, in pages of this size. Other work runs between two of them."""
    after = 0
    while page := list(itertools.islice(reads.pending_deletions(txn, after), size)):
        yield page
        if len(page) < size:
            return
        after = page[-1].slice
        await asyncio.sleep(0)


async def pending_deletion_counts(txn: ReadTxn) -> Counter[int]:
    """Slices that wait for deletion, by volume."""
    counts: Counter[int] = Counter()
    async for page in pending_deletion_pages(txn, _PAGE):
        counts.update([one.volume for one in page])
        if counts.total() >= _COUNT_MAX:
            break
    return counts


def quarantines(txn: ReadTxn) -> list[admin_pb2.Quarantine]:
    """The volumes that are read-only because they are damaged."""
    held = list(quarantine.all_quarantines(txn))
    names = {volume.id: volume.name for volume in reads.volumes(txn)} if held else {}
    return [told_quarantine(names.get(number, str(number)), one) for number, one in held]


def told_quarantine(volume: str, held: quarantine.Quarantine) -> admin_pb2.Quarantine:
    return admin_pb2.Quarantine(volume=volume, index=held.index, since_ns=held.since_ns, reason=held.reason)


def _format(txn: ReadTxn) -> int:
    """The state's format; 0 if its record is damaged."""
    try:
        return formats.of_state(txn)
    except CorruptState:
        return 0


def next_slice(txn: ReadTxn) -> int:
    """The next slice number; 0 if the counter is damaged."""
    try:
        return numbers.counter(txn, keys.NEXT_SLICE)
    except CorruptState:
        return 0


def orphan_count(txn: ReadTxn) -> int:
    """The number of inodes without a name, up to _COUNT_MAX."""
    return sum(1 for _ in itertools.islice(reads.orphans(txn), _COUNT_MAX))


def _mirrors(resources: ServerResources, leader_state: ElectedState | None) -> list[changelog_pb2.KnownMirror]:
    """None at a mirror, whose positions are its source's, and none if a position is damaged."""
    try:
        if mirror.find(resources.store) is not None:
            return []
        if isinstance(leader_state, LeaderState):
            return list(leader_state.followed_by.described())
        return list(known_mirrors.described_from_state(resources.store, resources.last_record()))
    except CorruptState:
        return []


async def reply(
    resources: ServerResources, leadership: Leadership, *, brief: bool, shows_names: bool = False
) -> admin_pb2.StatusReply:
    """The current status. Data that only the leader has is missing on other nodes."""
    pending = 0 if brief else (await pending_deletion_counts(resources.store)).total()
    store, identity, log = resources.store, resources.replicator.identity, resources.replicator.status()
    leader_state, leader = leadership.leader_state, leadership.leader
    resources.policy.trust.refresh()
    volumes, standing = list(reads.volumes(store)), resources.policy.trust.standing
    reason = leader_state.writes.space_short if leader_state is not None else None
    fence = succession.fence(store)
    if fence is not None and not fence.former_store:  # the pause of a switchover is part of the evidence
        reason = succession.text(fence)
    told = admin_pb2.StatusReply(
        version=__version__,
        format=_format(store),
        format_newest=formats.NEWEST,
        time_ns=resources.time.clock_ns(),
        clock_jump_s=resources.time.jump_s(),
        cluster_id=identity.cluster_id,
        node_id=identity.node_id,
        name=resources.config.name,
        role=log.role,
        leader=leader.name if leader is not None else "",
        term=log.term,
        index_last=log.index_last,
        index_committed=log.index_committed,
        index_applied=log.index_applied,
        index_checkpointed=store.index_durable,
        log_first=log.log_first,
        wal_bytes=log.log_bytes,
        store_bytes=store.stat().used_bytes,
        uptime_ms=int((resources.clock() - (leadership.opened_s or 0.0)) * 1000),
        orphans=leader_state.background.orphans.count
        if isinstance(leader_state, LeaderState)
        else 0
        if brief
        else orphan_count(store),
        slices_pending_deletion=pending,
        read_only=reason is not None,
        read_only_reason=reason or "",
        rss_bytes=rss_bytes(),
        quarantines=quarantines(store),
        cas_trusted=standing.ca_names if standing is not None else (),
        **_certificate(standing.own if standing is not None else None),
        refusals=resources.policy.refusals,
        stalls=resources.stalls.listed(),
        group=resources.config.group if referrals.has_groups(resources) else 0,
        catalog_behind_ms=int(leader_state.catalog.behind_s * 1000) if leader_state is not None else 0,
        mirrors=_mirrors(resources, leader_state),
    )
    told.evidence.CopyFrom(await evidence.collect(resources, leader_state, volumes))
    await _add_volumes(told, store, volumes, brief=brief)
    if isinstance(leader_state, LeaderState):
        await backup_admin.add_status(told, resources, leader_state, volumes)
        told.mirrors_lapsed.extend(leader_state.followed_by.lapsed)
    if leader_state is not None:
        await _add_leader(told, resources, leader_state, volumes, brief=brief)
        await _add_failing_jobs(told, store, leader_state, volumes, shows_names=shows_names)
    return told


async def _add_failing_jobs(
    told: admin_pb2.StatusReply, txn: ReadTxn, leader_state: ElectedState, volumes: Sequence[Volume], *, shows_names: bool
) -> None:
    """Describe one failing schedule of snapshots and one failing policy of each volume."""
    paths = DirectoryPaths(txn, entries_max=_PATH_ENTRIES_MAX)

    async def sentence(job: str, volume: Volume, ino: int, count: int, why: str) -> str:
        place = f"the directory with inode {ino}"
        with contextlib.suppress(CorruptState):
            if shows_names and (path := (await paths.of([ino]))[ino]):
                place = repr(path.decode(errors="replace"))
        return f"the {job} of {place} in volume {volume.name} fails{f', like {count - 1} more' * (count > 1)}: {why}"

    for volume in volumes:
        if overdue := leader_state.overdue_schedules.get(volume.id):
            ino, first = min(overdue.items(), key=lambda pair: pair[1].since_ns)
            told.schedules_overdue.append(await sentence("snapshot schedule", volume, ino, len(overdue), first.why))
        if failing := leader_state.failing_policies(volume.id):
            ino, why = min(failing.items())
            told.policies_failing.append(await sentence("policy", volume, ino, len(failing), why))


async def _add_leader(
    told: admin_pb2.StatusReply,
    resources: ServerResources,
    leader_state: ElectedState,
    volumes: Sequence[Volume],
    *,
    brief: bool,
) -> None:
    told.overheads.extend(() if brief else leader_state.overhead_survey.overheads[:_OVERHEADS_MAX])
    told.soft_exceeded.extend(leader_state.limit_survey.exceeded())
    for quota in told.soft_exceeded:
        quota.soft_exceeded_since_ns = resources.time.shown_ns(quota.soft_exceeded_since_ns)
    _add_leases(told, leader_state.leases)
    for client, path, place in () if brief else dict.fromkeys(leader_state.activity.set_aside):
        told.set_aside.add(client=client, path=path, place=place)
    told.inodes_shared = leader_state.tables.interest.watches
    listed = leader_state.tables.all_sessions()
    if brief:
        listed = await _count_by_ca(told, listed)
    async for one in sessions(resources.store, leader_state, listed):
        told.sessions.append(one)


async def _add_volumes(told: admin_pb2.StatusReply, txn: ReadTxn, volumes: Sequence[Volume], *, brief: bool) -> None:
    async for volume in paced(volumes):
        if owner := store_lost(volume.settings_json):
            told.stores_lost.append(lost_text(volume.name, owner))
        if not brief and (usage := usage_of(txn, volume)) is not None:
            told.inodes += usage.used.inodes + usage.trash.inodes


async def _count_by_ca(told: admin_pb2.StatusReply, every: Sequence[LiveSession]) -> list[LiveSession]:
    """Add the number of sessions of each CA to the reply. Returns the sessions whose certificate expires soon."""
    counts, expiring, now_s = Counter[str](), [], time.time()
    async for session in paced(every):
        certificate = session.certificate
        counts[certificate.ca if certificate is not None else ""] += 1
        if certificate is not None and certificate_expiry.is_near(certificate.expires_s, now_s):
            expiring.append(session)
    told.sessions_by_ca.update(counts)
    return expiring


def _certificate(one: Verified | None) -> dict[str, Any]:
    """The fields that a node and a session have in common."""
    if one is None:
        return {}
    soon = certificate_expiry.is_near(one.expires_s, time.time())
    return {"ca": one.ca, "certificate_expires_s": one.expires_s, "certificate_expiring": soon}


def _add_leases(told: admin_pb2.StatusReply, leases: LeaseTable) -> None:
    told.directories_leased = len(leases)
    told.leases_recalled = leases.recalled
    told.slowest_recall_ms = round(leases.slowest.seconds * 1000)
    told.slowest_recall_client = leases.slowest.client


async def sessions(
    txn: ReadTxn, leader_state: ElectedState, wanted: Sequence[LiveSession]
) -> AsyncIterator[admin_pb2.SessionStatus]:
    """The status of these sessions."""
    names = {volume.id: volume.name for volume in reads.volumes(txn)} if wanted else {}
    async for session in paced(wanted):
        group, members = leader_state.tables.groups.of_session(session.id)
        yield admin_pb2.SessionStatus(
            session=session.id,
            identity=session.identity,
            client=session.client,
            volume=names.get(session.volume, str(session.volume)),
            claim=claims.marked(txn, session.root).claim,
            connected=session.stream is not None,
            proxy=session.stream.proxy if session.stream is not None else "",
            silent_ms=int(leader_state.sessions.silent_s(session) * 1000),
            open_files=leader_state.tables.open_files.count_of_session(session.id),
            cache_group=group,
            cache_group_members=members,
            results_kept=reads.results_kept(txn, session.id),
            **_certificate(session.certificate),
        )
