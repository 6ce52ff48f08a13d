"""The catalog duties of every Raft group's leader: keeping its volumes' places up to date, and measuring its load.

A volume's *place* is the catalog's record of which group has the volume. A periodic *survey* does both duties.
"""

from __future__ import annotations

import abc
import asyncio
import errno
from typing import Final, Protocol

from keelfs.base.events import wait_at_most
from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.core import keys, reads
from keelfs.core.cluster import catalog
from keelfs.core.cluster.catalog import FIRST, PlaceAction
from keelfs.core.entry import AddGrant, SetPlace
from keelfs.core.errors import CorruptState, FsError
from keelfs.metaserver.activity.usage import usage_of
from keelfs.metaserver.groups.calls import GroupCalls
from keelfs.metaserver.mirror.other_cluster import CallFailed
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import admin_pb2
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

#: How long the first group keeps a poll open if nothing changes.
POLL_S: Final = 2.0
#: The interval between surveys. A reserved name is released when two consecutive surveys find it unused.
SURVEY_S: Final = 10.0
#: The catalog consists of the keys with these prefixes.
PREFIXES: Final = (keys.RAFT_GROUP, keys.PLACE, keys.GRANTS, keys.REVOKED_TOKEN, keys.BACKUPS)


class GroupLeader(Protocol):
    """The part of a leader's state that the catalog uses."""

    writes: Writes

    def cpu_share(self) -> float: ...

    async def wait_for_proxies(self) -> None:
        """Wait until the proxies have applied every entry that this leader has applied."""


class Catalog(abc.ABC):
    """One leadership's work on the catalog. `load` is as of the last survey."""

    def __init__(self, resources: ServerResources, leader: GroupLeader) -> None:
        self._resources = resources
        self._txn = resources.store
        self._writes = leader.writes
        self._leader = leader
        self.calls: Final = GroupCalls(resources)
        self.load = admin_pb2.GroupLoad()

    @property
    def handlers(self) -> Handlers:
        return {}

    @property
    def behind_s(self) -> float:
        """How long this leader has been failing to copy the catalog."""
        return 0.0

    @property
    @abc.abstractmethod
    def current_ns(self) -> int:
        """The steady time up to which this group's copy of the catalog is complete."""

    @abc.abstractmethod
    async def run(self) -> None:
        """Run the leader's background work on the catalog. A mirror does not call this: its source keeps the catalog."""

    @abc.abstractmethod
    async def _request(self, op: SetPlace) -> None:
        """Have the first group execute a registration or a release. Raises FsError, CallFailed, ReplicationError."""

    @abc.abstractmethod
    async def bind(self, op: AddGrant) -> None:
        """Have the first group bind a grant to its directory. Raises FsError, CallFailed, ReplicationError."""

    async def settle(self, name: str) -> bool:
        """Make the catalog agree with this group about a volume: register its place, or release it if the volume is gone.
        Returns whether that succeeded. If not, a later survey retries."""
        try:
            op = self._correction(name)
        # Do not raise. That would stop the survey of the other volumes, and also the copying of grants, which runs in the same
        # task.
        except CorruptState as damage:
            _log.error("the place of a volume is damaged; run `keelfs fsck --repair`", volume=name, damage=str(damage))
            return False
        if op is None:
            return True
        try:
            await self._request(op)
        except FsError as error:
            if error.errno != errno.EEXIST:
                _log.warning("the place of a volume could not be corrected", volume=name, why=error.detail)
            elif op.action == PlaceAction.REGISTER:
                _log.error("the catalog has another volume of this name, which clients get", volume=name, why=error.detail)
        except (CallFailed, ReplicationError) as error:
            _log.debug("the place of a volume could not be corrected", volume=name, why=str(error))
        else:
            return True
        return False

    def _correction(self, name: str) -> SetPlace | None:
        txn = self._txn
        local_place, catalog_place = catalog.local_place(txn, name), catalog.place(txn, name)
        if local_place == catalog_place or not catalog.exists(txn) or catalog.home(txn, name) != catalog.own_group(txn):
            return None
        if local_place is not None:
            is_implicit = catalog_place is None and (local_place.group, local_place.moves) == (FIRST, 0)
            return None if is_implicit else local_place.op(name, PlaceAction.REGISTER)
        return None if catalog_place is None else catalog_place.op(name, PlaceAction.RELEASE)

    async def _survey(self, trigger: asyncio.Event) -> None:
        """Measure the load and correct the places, every SURVEY_S and whenever `trigger` is set."""
        unused: set[str] = set()  # reserved names that had no volume in the previous survey
        while True:
            await wait_at_most(trigger, SURVEY_S)
            trigger.clear()
            self.load.cpu = self._leader.cpu_share()
            unused = await self._review_volumes(unused)

    async def _review_volumes(self, were_unused: set[str]) -> set[str]:
        txn, inodes = self._txn, 0
        volumes = list(reads.volumes(txn))
        async for volume in paced(volumes):
            if (usage := usage_of(txn, volume)) is not None:
                inodes += usage.used.inodes
            await self.settle(volume.name)
        self.load.inodes = inodes
        own_group = catalog.own_group(txn)
        unused = {name for name, place in catalog.places(txn) if place.group == own_group} - {volume.name for volume in volumes}
        for name in unused & were_unused:
            await self.settle(name)
        return unused
