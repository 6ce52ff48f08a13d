"""The first group's leader keeps the catalog: it answers the other groups' polls, and places new volumes.

It numbers the changes of its leadership, and remembers the keys of the last ones. A poll names the last change that its group
has logged, which confirms it. A group that is too far behind, or has polled another leader before, gets the whole catalog.
"""

from __future__ import annotations

import asyncio
import errno
import secrets
from collections import deque
from collections.abc import Collection
from itertools import chain, islice
from typing import Final, NamedTuple

from keelfs.base.events import News
from keelfs.core import entry as ops
from keelfs.core import keys, volumes
from keelfs.core.access import grant as grants
from keelfs.core.cluster import catalog
from keelfs.core.cluster.catalog import FIRST, Group
from keelfs.core.errors import FsError
from keelfs.metaserver.errors import require_success
from keelfs.metaserver.groups import addresses
from keelfs.metaserver.groups.catalog import POLL_S, PREFIXES, Catalog, GroupLeader
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import admin_pb2

#: For so long a change waits for the groups to confirm it. That covers an election.
CONFIRM_S: Final = 8.0
#: A group that has not polled for so long gets no new volumes.
SILENT_S: Final = 3 * POLL_S
#: What one group can hold (docs/operations/sizing.md).
INODES_MAX: Final = 500_000_000
#: `burden` rounds a load down to a multiple of this. Among equal loads, the number of volumes decides.
_LOAD_STEP: Final = 0.25
_CHANGES_KEPT: Final = 4096


class _Poll(NamedTuple):
    at_s: float
    confirmed: int  # the number of a change; -1: the group has nothing from this leadership
    load: admin_pb2.GroupLoad


class Original(Catalog):
    def __init__(self, resources: ServerResources, leader: GroupLeader) -> None:
        super().__init__(resources, leader)
        self._leadership = secrets.randbits(63) + 1
        self._change_count = 0
        self._changed: deque[bytes] = deque(maxlen=_CHANGES_KEPT)  # keys, the newest first
        self._polls: dict[int, _Poll] = {}  # the last one of each group
        self._news = News()  # of a change or a poll

    @property
    def current_ns(self) -> int:
        return self._writes.now_ns

    async def run(self) -> None:
        try:
            while not catalog.exists(self._txn):
                await self._news.wait()
            await self._review_volumes(set())  # or a new leader would report no inodes until its first survey
            await self._survey(asyncio.Event())
        finally:
            await self.calls.aclose()

    async def _request(self, op: ops.SetPlace) -> None:
        require_success(await self._writes.call(op))

    # --- changes ---

    @property
    def handlers(self) -> Handlers:
        changing = ops.AddGrant, ops.RevokeGrant, ops.RevokeToken, ops.SetGroup, ops.SetPlace, ops.SetBackups
        return dict.fromkeys(changing, self._on_changed)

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
        self._news.tell()

    async def unconfirmed(self, groups: Collection[int] = ()) -> list[int]:
        """Wait until these groups, or all, have logged the changes so far. Returns those that have not within CONFIRM_S."""
        changes = self._change_count
        others = [one for one in groups or [group.number for group in catalog.groups(self._txn)] if one != FIRST]

        def missing() -> list[int]:
            return [one for one in others if one not in self._polls or self._polls[one].confirmed < changes]

        await self._news.until(lambda: not missing(), CONFIRM_S)
        return missing()

    # --- polls ---

    async def answer(self, poll: admin_pb2.ReadCatalogRequest) -> admin_pb2.ReadCatalogReply:
        """Wait up to POLL_S for changes that the group lacks, and return them. ENOENT for a group that is not listed."""
        if poll.group == FIRST or catalog.group(self._txn, poll.group) is None:
            raise FsError(errno.ENOENT, f"the catalog has no Raft group {poll.group}; add it with `keelfs cluster group add`")
        seen = poll.changes if poll.leadership == self._leadership and poll.changes <= self._change_count else -1
        self._polls[poll.group] = _Poll(self._resources.clock(), seen, poll.load)
        self._news.tell()
        await self._news.until(lambda: self._change_count > seen, POLL_S)
        txn, is_whole = self._txn, seen < self._change_count - len(self._changed)
        if is_whole:
            found = dict(chain.from_iterable(map(txn.scan, PREFIXES)))
        else:
            found = {key: txn.get(key) or b"" for key in islice(self._changed, self._change_count - seen)}
        first = (catalog.group(txn, FIRST) or Group(FIRST))._replace(nodes=tuple([m.name for m in self._resources.members()]))
        found[keys.raft_group(FIRST)] = catalog.encode_group(first)  # so that all groups accept calls from all nodes
        return admin_pb2.ReadCatalogReply(
            leadership=self._leadership,
            changes=self._change_count,
            whole=is_whole,
            keys=found,
            values=found.values(),
            counters=volumes.counters(txn),
            groups=listed(self._resources),
        )

    def describe(self, told: admin_pb2.RaftGroup) -> None:
        """Add what only the leader knows."""
        if told.number == FIRST:
            told.load.CopyFrom(self.load)
            told.answers = True
        elif (poll := self._polls.get(told.number)) is not None:
            told.load.CopyFrom(poll.load)
            told.answers = poll.confirmed >= 0 and self._resources.clock() - poll.at_s < SILENT_S

    # --- new volumes ---

    async def reserve(self, name: str, wanted: int) -> int:
        """The group that is to create a volume: `wanted`, or with 0 the least loaded one. That group has logged the
        reservation when this returns. A name that has a group already keeps it. Raises FsError, ReplicationError."""
        txn = self._txn
        if catalog.home(txn, name) == FIRST and catalog.local_place(txn, name) is None:
            await self.settle(name)  # a destroyed volume may have left its place
            if (chosen := await self._choose(wanted)) != FIRST:
                require_success(await self._writes.call(ops.SetPlace(name, chosen, 0, catalog.How.RESERVE)))
        home = catalog.home(txn, name)
        if wanted not in (0, home):
            raise FsError(errno.EEXIST, f"the name {name!r} is in use in Raft group {home}; choose another name")
        if await self.unconfirmed([home]):
            raise FsError(errno.EBUSY, f"Raft group {home} does not answer; check it with `keelfs status`")
        return home

    async def _choose(self, wanted: int) -> int:
        record = catalog.group(self._txn, wanted)
        if wanted and (record is None or record.draining):
            why = "does not exist" if record is None else "is drained"
            raise FsError(errno.EINVAL, f"Raft group {wanted} {why}; `keelfs cluster group list` shows the groups")
        await self._news.until(lambda: bool(self._candidates(wanted)), CONFIRM_S)
        if not (candidates := self._candidates(wanted)):
            which = f"Raft group {wanted} does not answer" if wanted else "all Raft groups are drained or do not answer"
            raise FsError(errno.EBUSY, f"{which}; check with `keelfs cluster group list`")
        return wanted or min(_counted(self._resources, candidates), key=burden).number

    def _candidates(self, wanted: int) -> list[admin_pb2.RaftGroup]:
        found = [one for one in listed(self._resources) if not one.draining and wanted in (0, one.number)]
        for one in found:
            self.describe(one)
        return [one for one in found if one.answers]


def burden(group: admin_pb2.RaftGroup) -> tuple[int, int]:
    """A sort key that puts the least loaded group first."""
    return int(max(group.load.cpu, group.load.inodes / INODES_MAX) / _LOAD_STEP), group.volumes


def listed(resources: ServerResources) -> list[admin_pb2.RaftGroup]:
    """The groups and their addresses, at a node of the first group."""
    found, sound = [], catalog.sound_groups(resources.store)
    for one in catalog.groups(resources.store):
        at = addresses.of_group(resources, one.number)
        found.append(admin_pb2.RaftGroup(**one._asdict(), client=at.client, admin=at.admin, damaged=one not in sound))
    return found


def described(resources: ServerResources, original: Original | None) -> list[admin_pb2.RaftGroup]:
    """The groups with their addresses and numbers of volumes, and at the leader with their loads."""
    found = _counted(resources, listed(resources))
    if original is not None:
        for one in found:
            original.describe(one)
    return found


def _counted(resources: ServerResources, groups: list[admin_pb2.RaftGroup]) -> list[admin_pb2.RaftGroup]:
    """Fill in each group's number of volumes. This reads a key for each volume of the cluster."""
    counts = catalog.volume_counts(resources.store) if groups else {}
    for one in groups:
        one.volumes = counts.get(one.number, 0)
    return groups
