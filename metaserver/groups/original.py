"""The first group's leader keeps the catalog: it answers the other groups' polls, and places new volumes.

The leader numbers the changes of its leadership, and remembers the keys of the most recent ones. With each poll, a group
confirms the last change that it has logged. A group that is too far behind, or last polled another leader, gets the whole
catalog.
"""

from __future__ import annotations

import asyncio
import errno
import secrets
from collections import deque
from collections.abc import Collection
from itertools import chain, islice
from typing import Final, NamedTuple

from keelfs.base.events import Notifier
from keelfs.core import entry as ops
from keelfs.core import keys, volumes
from keelfs.core.access import grant as grants
from keelfs.core.cluster import catalog, formats
from keelfs.core.cluster.catalog import FIRST, Group
from keelfs.core.errors import FsError
from keelfs.metaserver.errors import require_success
from keelfs.metaserver.groups import addresses
from keelfs.metaserver.groups.catalog import POLL_S, PREFIXES, Catalog, GroupLeader
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import admin_pb2

#: How long a change waits for the groups to confirm it. This is long enough for an election.
CONFIRM_S: Final = 8.0
#: A group that has not polled for this long gets no new volumes.
SILENT_S: Final = 3 * POLL_S
#: The capacity of one group (docs/operations/sizing.md).
INODES_MAX: Final = 500_000_000
#: `load_rank` rounds a load down to a multiple of this. Among equal loads, the number of volumes decides.
_LOAD_STEP: Final = 0.25
_CHANGES_KEPT: Final = 4096


class _Poll(NamedTuple):
    at_s: float
    confirmed: int  # number of the last confirmed change, or -1 if none in this leadership
    load: admin_pb2.GroupLoad


class Original(Catalog):
    """The authoritative catalog, which the first Raft group's leader maintains."""

    def __init__(self, resources: ServerResources, leader: GroupLeader) -> None:
        super().__init__(resources, leader)
        self._leadership = secrets.randbits(63) + 1
        self._change_count = 0
        self._changed: deque[bytes] = deque(maxlen=_CHANGES_KEPT)  # keys, the newest first
        self._polls: dict[int, _Poll] = {}  # each group's latest poll
        self._news = Notifier()  # signaled on each change and each poll

    @property
    def current_ns(self) -> int:
        return self._writes.now_ns

    async def run(self) -> None:
        try:
            while not catalog.exists(self._txn):
                await self._news.wait()
            await self._review_volumes(set())  # otherwise a new leader would report no inodes until its first survey
            await self._survey(asyncio.Event())
        finally:
            await self.calls.aclose()

    async def _request(self, op: ops.SetPlace) -> None:
        require_success(await self._writes.call(op))

    async def bind(self, op: ops.AddGrant) -> None:
        require_success(await self._writes.call(op))

    # --- changes ---

    @property
    def handlers(self) -> Handlers:
        catalog_ops = ops.AddGrant, ops.RevokeGrant, ops.RevokeToken, ops.SetGroup, ops.SetPlace, ops.SetBackups
        return dict.fromkeys(catalog_ops, self._on_changed)

    def _on_changed(self, item: ops.Item, _: ops.Result) -> None:
        match item.op:
            case ops.AddGrant(grant_json=text):
                self._changed.appendleft(keys.grants(grants.decode(text).name))
            case ops.RevokeGrant(name=name):
                self._changed.appendleft(keys.grants(name))
            case ops.RevokeToken(token=token):
                self._changed.appendleft(keys.revoked_token(token))
            case ops.SetGroup(number=number):
                self._changed.appendleft(keys.raft_group(number))
            case ops.SetPlace(name=name):
                self._changed.appendleft(keys.place(name))
            case ops.SetBackups():
                self._changed.appendleft(keys.BACKUPS)
        self._change_count += 1
        self._news.notify_all()

    async def unconfirmed(self, groups: Collection[int] = ()) -> list[int]:
        """Wait up to CONFIRM_S until `groups` (default: all) have logged every change so far. Return those still behind."""
        changes = self._change_count
        numbers = groups or [group.number for group in catalog.groups(self._txn)]
        others = [number for number in numbers if number != FIRST]

        def missing() -> list[int]:
            return [number for number in others if number not in self._polls or self._polls[number].confirmed < changes]

        await self._news.until(lambda: not missing(), CONFIRM_S)
        return missing()

    # --- polls ---

    async def answer(self, poll: admin_pb2.ReadCatalogRequest) -> admin_pb2.ReadCatalogReply:
        """Wait up to POLL_S for changes that the group lacks, and return them. ENOENT for a group that is not listed."""
        if poll.group == FIRST or catalog.group(self._txn, poll.group) is None:
            raise FsError(errno.ENOENT, f"the catalog has no Raft group {poll.group}; add it with `keelfs cluster group add`")
        confirmed = poll.changes if poll.leadership == self._leadership and poll.changes <= self._change_count else -1
        self._polls[poll.group] = _Poll(self._resources.clock(), confirmed, poll.load)
        self._news.notify_all()
        await self._news.until(lambda: self._change_count > confirmed, POLL_S)
        txn = self._txn
        is_whole = confirmed < self._change_count - len(self._changed)
        if is_whole:
            records = dict(chain.from_iterable(map(txn.scan, PREFIXES)))
        else:
            records = {key: txn.get(key) or b"" for key in islice(self._changed, self._change_count - confirmed)}
        first = (catalog.group(txn, FIRST) or Group(FIRST))._replace(nodes=tuple([m.name for m in self._resources.members()]))
        # List all nodes in the first group's record, so that every group accepts calls from all of them.
        records[keys.raft_group(FIRST)] = catalog.encode_group(first)
        return admin_pb2.ReadCatalogReply(
            leadership=self._leadership,
            changes=self._change_count,
            whole=is_whole,
            keys=records,
            values=records.values(),
            counters=volumes.counters(txn),
            groups=listed(self._resources),
            format=formats.of_state(txn),
        )

    def describe(self, group: admin_pb2.RaftGroup) -> None:
        """Fill in the group's load and whether it is responsive, which only the leader knows."""
        if group.number == FIRST:
            group.load.CopyFrom(self.load)
            group.answers = True
        elif (poll := self._polls.get(group.number)) is not None:
            group.load.CopyFrom(poll.load)
            group.answers = poll.confirmed >= 0 and self._resources.clock() - poll.at_s < SILENT_S

    # --- new volumes ---

    async def reserve(self, name: str, requested_group: int) -> int:
        """Reserve a volume name, and return the group that is to create the volume. Raises FsError, ReplicationError.

        If `requested_group` is 0, the least loaded group is chosen. A name that already has a group keeps it. The group has
        logged the reservation when this returns.
        """
        txn = self._txn
        if catalog.home(txn, name) == FIRST and catalog.local_place(txn, name) is None:
            await self.settle(name)  # the catalog may still list a destroyed volume of this name
            if (chosen := await self._choose(requested_group)) != FIRST:
                require_success(await self._writes.call(ops.SetPlace(name, chosen, 0, catalog.PlaceAction.RESERVE)))
        home = catalog.home(txn, name)
        if requested_group not in (0, home):
            raise FsError(errno.EEXIST, f"the name {name!r} is in use in Raft group {home}; choose another name")
        if await self.unconfirmed([home]):
            raise FsError(errno.EBUSY, f"Raft group {home} does not answer; check it with `keelfs status`")
        return home

    async def _choose(self, requested_group: int) -> int:
        record = catalog.group(self._txn, requested_group)
        if requested_group and (record is None or record.draining):
            problem = "does not exist" if record is None else "is drained"
            raise FsError(errno.EINVAL, f"Raft group {requested_group} {problem}; `keelfs cluster group list` shows the groups")
        await self._news.until(lambda: bool(self._candidates(requested_group)), CONFIRM_S)
        if not (candidates := self._candidates(requested_group)):
            reason = (
                f"Raft group {requested_group} does not answer"
                if requested_group
                else "all Raft groups are drained or do not answer"
            )
            raise FsError(errno.EBUSY, f"{reason}; check with `keelfs cluster group list`")
        return requested_group or min(_with_volume_counts(self._resources, candidates), key=load_rank).number

    def _candidates(self, requested_group: int) -> list[admin_pb2.RaftGroup]:
        groups = [group for group in listed(self._resources) if not group.draining and requested_group in (0, group.number)]
        for group in groups:
            self.describe(group)
        return [group for group in groups if group.answers]


def load_rank(group: admin_pb2.RaftGroup) -> tuple[int, int]:
    """A sort key that puts the least loaded group first."""
    return int(max(group.load.cpu, group.load.inodes / INODES_MAX) / _LOAD_STEP), group.volumes


def listed(resources: ServerResources) -> list[admin_pb2.RaftGroup]:
    """Return the groups with their addresses. Call this on a node of the first group."""
    groups, sound = [], catalog.sound_groups(resources.store)
    for group in catalog.groups(resources.store):
        group_addresses = addresses.of_group(resources, group.number)
        groups.append(
            admin_pb2.RaftGroup(
                **group._asdict(), client=group_addresses.client, admin=group_addresses.admin, damaged=group not in sound
            )
        )
    return groups


def described(resources: ServerResources, original: Original | None) -> list[admin_pb2.RaftGroup]:
    """Return the groups with their addresses and volume counts. On the leader, their loads are included."""
    groups = _with_volume_counts(resources, listed(resources))
    if original is not None:
        for group in groups:
            original.describe(group)
    return groups


def _with_volume_counts(resources: ServerResources, groups: list[admin_pb2.RaftGroup]) -> list[admin_pb2.RaftGroup]:
    """Fill in each group's number of volumes. This reads a key for each volume of the cluster."""
    counts = catalog.volume_counts(resources.store) if groups else {}
    for group in groups:
        group.volumes = counts.get(group.number, 0)
    return groups
