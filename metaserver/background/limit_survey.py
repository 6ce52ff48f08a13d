"""Periodic survey of all accounts of a volume, of which there may be millions.

It runs in small steps with long pauses, so that it does not delay requests. It finds
 - accounts above a soft limit, for `keelfs status` and the log. A status request reads their current values again;
 - the quotas that are full. While there are few accounts, a status request looks for them itself, and so is never outdated;
 - the fullest quota of each kind, for metrics, and all that are nearly full, for hints and the dashboard;
 - whether anything has a limit on bytes. If nothing has, clients need not reserve quota (quota_reservations.py);
 - whether anything has a limit at all, and whether a user or group has one. Leases depend on both (metaserver/lease/).
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.core import reads
from keelfs.core.entry import QUOTA_DIRECTORY
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode.usage import ledger
from keelfs.core.model import Volume
from keelfs.core.space import quotas
from keelfs.core.space.fullness import NEARLY_FULL, Fullness
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.background import full_quotas
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.node_time import NodeTime
from keelfs.metaserver.replica import quota_accounts
from keelfs.metaserver.session.quota_reservations import Reservations
from keelfs.protos import admin_pb2, text_names

INTERVAL_S: Final = 20.0
PAUSE_FACTOR: Final = 50  # the pause, as a multiple of the last survey's duration
REPORTED_MAX: Final = 1000
FULL_NAMED_MAX: Final = 100
#: Up to this many accounts take a status request about 10 ms.
LIVE_ACCOUNTS_MAX: Final = 1000
_LEVELS_MAX: Final = 16  # how many levels `_is_false_alarm` walks up; a deeper quota in a removed tree is still reported

_log = get_logger(__name__)


class Fullest(NamedTuple):
    """An account, and the share of its limit that it uses: 0 to 1, of bytes or inodes."""

    ratio: float
    kind: int
    number: int


class NearlyFull(NamedTuple):
    """An account that used at least NEARLY_FULL of a limit in the last survey."""

    ratio: float
    volume: int
    kind: int
    number: int


@dataclass(slots=True)
class FullQuotas:
    """The first FULL_NAMED_MAX full quotas, and the number of further ones. `accounts` is how many were looked at."""

    named: list[admin_pb2.FullQuota] = field(default_factory=list)
    more: int = 0
    accounts: int = 0

    def add(self, found: Iterable[admin_pb2.FullQuota | None]) -> None:
        for full in found:
            self.accounts += 1
            if full is not None and len(self.named) < FULL_NAMED_MAX:
                self.named.append(full)
            elif full is not None:
                self.more += 1


def capacity_ratio(txn: ReadTxn, volume: int) -> float | None:
    """Return the share of its capacity that a volume uses without its trash, from 0 to 1.

    Return None if the volume has no capacity limit, no longer exists, or is damaged.
    """
    try:
        settings = ledger(txn, volume).settings
        return min(full_quotas.capacity(txn, volume).share, 1.0) if any(settings.capacity) else None
    except CorruptState:
        return None


def _ratio(txn: ReadTxn, account: quota_accounts.OwnedAccount) -> float | None:
    """The share of its limits that an account uses, 0 to 1, or None if it has none."""
    if account.held.limits is None or not any(account.held.limits.quota):
        return None
    return min(quota_accounts.fullness(txn, account, 0).share, 1.0)  # the share does not depend on the time


def _is_false_alarm(txn: ReadTxn, volume: Volume, account: quota_accounts.OwnedAccount) -> bool:
    """Whether the account is a nearly full directory in a removed tree.

    Such a directory keeps its quota, but needs no warning, because nothing writes to it.
    """
    if account.kind != QUOTA_DIRECTORY or (_ratio(txn, account) or 0.0) < NEARLY_FULL:
        return False
    try:
        *_, (top, top_account) = islice(quotas.above(txn, account.number), _LEVELS_MAX)
    except CorruptState:
        return True  # deleted since its page was read
    return not top_account.parent and top != volume.root


class LimitSurvey:
    """Surveys the limits during one leadership. Start `run` as a task."""

    def __init__(self, txn: ReadTxn, time: NodeTime, reservations: Reservations) -> None:
        self._txn = txn
        self._time = time
        self._reservations = reservations
        self._exceeded: dict[tuple[int, int, int], bytes] = {}  # volume, kind, number -> path
        self._fullest: dict[int, Sequence[Fullest]] = {}  # by volume
        self._full: FullQuotas | None = None  # of the last survey
        self.nearly_full: Sequence[NearlyFull] = ()  # at most REPORTED_MAX of each kind, the fullest first

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            began_s = loop.time()
            await self.run_once()
            await asyncio.sleep(max(INTERVAL_S, PAUSE_FACTOR * (loop.time() - began_s)))

    async def run_once(self) -> None:
        """Survey all accounts."""
        exceeded: dict[tuple[int, int, int], bytes] = {}
        fullest: dict[int, Sequence[Fullest]] = {}
        nearly_full: defaultdict[int, list[NearlyFull]] = defaultdict(list)
        async for volume in paced(list(reads.volumes(self._txn))):
            if volume.destroyed:
                continue
            try:
                fullest[volume.id] = await self._survey_volume(volume, exceeded, nearly_full)
            except CorruptState as damage:
                _log.error("the limits of a damaged volume cannot be surveyed", volume=volume.name, damage=str(damage))
        self._exceeded, self._fullest = exceeded, fullest
        self.nearly_full = sorted(chain.from_iterable(nearly_full.values()), reverse=True)
        self._full = await self._find_full()

    async def full(self) -> FullQuotas:
        """Return the quotas that are full now, or at the last survey if there are many accounts."""
        if self._full is not None and self._full.accounts <= LIVE_ACCOUNTS_MAX:
            self._full = await self._find_full()
        return self._full or FullQuotas()

    async def _find_full(self) -> FullQuotas:
        txn, full, now_ns = self._txn, FullQuotas(), self._time.steady_ns()
        volumes = [volume for volume in reads.volumes(txn) if volume.is_live and volume.id not in self._reservations.unlimited]
        # Capacities come first, so that the tenants of one volume cannot push another volume out of the list.
        async for volume in paced(volumes):
            with contextlib.suppress(CorruptState):  # the survey reports damage
                full.add([full_quotas.of_volume(txn, volume)])
        for volume in volumes:
            with contextlib.suppress(CorruptState):
                async for page in quota_accounts.limited(txn, volume, everybody=True):
                    if page[0].kind != QUOTA_DIRECTORY and volume.id in self._reservations.owners_unlimited:
                        break
                    live_accounts = (account for account in page if not _is_false_alarm(txn, volume, account))
                    full.add(full_quotas.of_account(txn, volume, account, now_ns) for account in live_accounts)
        return full

    async def _survey_volume(
        self, volume: Volume, exceeded: dict[tuple[int, int, int], bytes], nearly_full: Mapping[int, list[NearlyFull]]
    ) -> list[Fullest]:
        """Survey one volume, and log the accounts that are newly above a soft limit. `nearly_full` has heaps by kind."""
        fullest: dict[int, Fullest] = {}
        changes = self._reservations.changes
        limited = limits_bytes = limits_owners = False
        async for page in quota_accounts.limited(self._txn, volume, everybody=True):
            limits = [account.held.limits for account in page if account.held.limits is not None]
            async for account in paced(page):
                if (ratio := _ratio(self._txn, account)) is None or _is_false_alarm(self._txn, volume, account):
                    continue
                kind, number, _ = account
                if kind not in fullest or ratio > fullest[kind].ratio:
                    fullest[kind] = Fullest(ratio, kind, number)
                if ratio >= NEARLY_FULL:
                    push = heapq.heappush if len(nearly_full[kind]) < REPORTED_MAX else heapq.heappushpop
                    push(nearly_full[kind], NearlyFull(ratio, volume.id, kind, number))
            limited = limited or bool(limits)
            limits_bytes = limits_bytes or any(limit.bytes or limit.soft_bytes for limit in limits)
            limits_owners = limits_owners or any(
                account.held.limits is not None and account.kind != QUOTA_DIRECTORY for account in page
            )
            over_soft_limit = [account for account in page if account.held.since_ns]
            for quota in await quota_accounts.with_paths(self._txn, volume, over_soft_limit, self._time.steady_ns()):
                key = (volume.id, quota.kind, quota.number)
                if len(exceeded) < REPORTED_MAX:
                    exceeded[key] = text_names.read(quota, "path")
                if key not in self._exceeded:
                    _log.warning(
                        "a soft limit is exceeded",
                        volume=volume.name,
                        kind=quota.kind,
                        number=quota.number,
                        path=text_names.read(quota, "path").decode("utf-8", "backslashreplace"),
                        grace_left_s=quota.grace_left_s,
                    )
        if changes == self._reservations.changes:
            if not limits_bytes:
                self._reservations.record_no_byte_limits(volume.id)
            if not limits_owners:
                self._reservations.owners_unlimited.add(volume.id)
            if not limited:
                self._reservations.record_no_limits(volume.id)
        return list(fullest.values())

    def now(self, surveyed: NearlyFull) -> Fullness | None:
        """Judge a surveyed account again. Return None if it is no longer nearly full, is gone, or is damaged."""
        try:
            account = quota_accounts.account(
                self._txn, reads.volume(self._txn, surveyed.volume), surveyed.kind, surveyed.number
            )
            fullness = quota_accounts.fullness(self._txn, account, self._time.steady_ns())
        except FsError, AdminError, CorruptState:
            return None
        return fullness if fullness.share >= NEARLY_FULL else None

    def fullest(self, volume: int) -> Sequence[Fullest]:
        """The volume's fullest account of each kind that has limits, as of the last survey."""
        return self._fullest.get(volume, ())

    def exceeded(self) -> list[admin_pb2.Quota]:
        """Return the accounts that exceeded a soft limit in the last survey and still exceed it."""
        quotas = []
        for (volume_id, kind, number), path in self._exceeded.items():
            try:
                volume = reads.volume(self._txn, volume_id)
                account = quota_accounts.account(self._txn, volume, kind, number)
            except FsError, AdminError, CorruptState:
                continue  # removed since the survey, or damaged
            if account.held.since_ns:
                quotas.append(quota_accounts.to_message(self._txn, volume, account, self._time.steady_ns(), path))
        return quotas
