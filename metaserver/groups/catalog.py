"""What every Raft group's leader does about the catalog: it keeps the places of its volumes true, and measures its load."""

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
from keelfs.core.cluster.catalog import FIRST, How
from keelfs.core.entry import SetPlace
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

#: The first group holds a poll for so long if nothing changes.
POLL_S: Final = 2.0
#: The wait between two surveys. A survey releases a reserved name that the survey before also found unused.
SURVEY_S: Final = 10.0
#: The catalog consists of the keys with these prefixes.
PREFIXES: Final = (keys.RAFT_GROUP, keys.PLACE, keys.GRANTS, keys.REVOKED_TOKEN, keys.BACKUPS)


class GroupLeader(Protocol):
    """The part of a leader's state that the catalog uses."""

    writes: Writes

    def cpu_share(self) -> float: ...

    async def wait_for_proxies(self) -> None:
        """Return when the proxies have applied all that this leader has."""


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
        """The time for which this leader has failed to copy the catalog."""
        return 0.0

    @property
    @abc.abstractmethod
    def current_ns(self) -> int:
        """The steady time before which this group's state has all changes of the catalog."""

    @abc.abstractmethod
    async def run(self) -> None:
        """Run the leader's background work on the catalog. A mirror does not call this: its source keeps the catalog."""

    @abc.abstractmethod
    async def _request(self, op: SetPlace) -> None:
        """Have the first group execute a registration or a release. Raises FsError, CallFailed, ReplicationError."""

    async def settle(self, name: str) -> bool:
        """Make the catalog agree with this group about a volume: register its place, or release it if the volume is gone.
        Returns whether that is done. Otherwise a later survey tries again."""
        try:
            op = self._correction(name)
        except CorruptState as damage:  # the other volumes still need the survey, and its task also copies the grants
            _log.error("the place of a volume is damaged; run `keelfs fsck --repair`", volume=name, damage=str(damage))
            return False
        if op is None:
            return True
        try:
            await self._request(op)
        except FsError as error:
            if error.errno != errno.EEXIST:
                _log.warning("the place of a volume could not be corrected", volume=name, why=error.detail)
            elif op.action == How.REGISTER:
                _log.error("the catalog has another volume of this name, which clients get", volume=name, why=error.detail)
        except (CallFailed, ReplicationError) as error:
            _log.debug("the place of a volume could not be corrected", volume=name, why=str(error))
        else:
            return True
        return False

    def _correction(self, name: str) -> SetPlace | None:
        txn = self._txn
        here, listed = catalog.local_place(txn, name), catalog.place(txn, name)
        if here == listed or not catalog.exists(txn) or catalog.home(txn, name) != catalog.own_group(txn):
            return None
        if here is not None:
            return None if listed is None and (here.group, here.moves) == (FIRST, 0) else here.op(name, How.REGISTER)
        return None if listed is None else listed.op(name, How.RELEASE)

    async def _survey(self, now: asyncio.Event) -> None:
        """Measure the load and correct the places, after each SURVEY_S and when `now` is set."""
        unused: set[str] = set()  # reserved names without a volume, at the survey before
        while True:
            await wait_at_most(now, SURVEY_S)
            now.clear()
            self.load.cpu = self._leader.cpu_share()
            unused = await self._review_volumes(unused)

    async def _review_volumes(self, were_unused: set[str]) -> set[str]:
        txn, inodes = self._txn, 0
        volumes = list(reads.volumes(txn))
        async for volume in paced(volumes):
            inodes += usage.used.inodes if (usage := usage_of(txn, volume)) is not None else 0
            await self.settle(volume.name)
        self.load.inodes = inodes
        own = catalog.own_group(txn)
        unused = {name for name, place in catalog.places(txn) if place.group == own} - {volume.name for volume in volumes}
        for name in unused & were_unused:
            await self.settle(name)
        return unused
