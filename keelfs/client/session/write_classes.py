"""Finds the storage class for a client's new data (keelfs/core/lifecycle/new_data.py has the servers' part)."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.base.bounded import BoundedMap
from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.core.lifecycle.new_data import ATTRIBUTE
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from keelfs.client.session.meta_client import MetaClient

#: Objects smaller than this stay in the default class. S3 would bill them as if they had this size. In other stores, their
#: requests would cost more than the cheaper storage saves.
CLASS_BYTES_MIN: Final = 128 << 10
FRESH_S: Final = 10.0
_REFUSED_S: Final = 600.0
_DIRECTORIES_MAX: Final = 4096

_log = get_logger(__name__)


class _CachedQuery(NamedTuple):
    until_s: float
    answer: asyncio.Future[pb.Response]


class WriteClasses:
    """Looks up the storage class of each directory, and caches it for FRESH_S.

    It sends no requests if no policy of the volume has ever had a `write=` rule, which sets the class for new data.
    """

    def __init__(self, client: MetaClient) -> None:
        self._client = client
        self._queries: BoundedMap[int, _CachedQuery] = BoundedMap(_DIRECTORIES_MAX)
        self._refused_until_s: dict[str, float] = {}

    async def of(self, directory: int) -> str:
        """Return the storage class for new data in a directory. The result is "" for the default class, and for directory 0."""
        if not directory or not self._client.settings.write_classes:
            return ""
        now_s, query = asyncio.get_running_loop().time(), self._queries.get(directory)
        if query is None or now_s >= query.until_s:
            request = pb.Request(at_once=True, getxattr=pb.GetXattr(ino=directory, name=ATTRIBUTE))
            query = _CachedQuery(now_s + FRESH_S, self._client.read(request))
            self._queries.put(directory, query)
        try:
            name = (await asyncio.shield(query.answer)).data.decode(errors="replace")
        except FsError as error:  # for example, the directory was removed; that must not fail the write
            _log.info("new data goes to the default storage class", directory=directory, why=str(error))
            return ""
        return name if now_s >= self._refused_until_s.get(name, now_s) else ""

    def refused(self, name: str) -> None:
        """Stop using a storage class for a while, because an upload has failed with that class and succeeded without it."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._refused_until_s.get(name, now_s):
            self._refused_until_s[name] = now_s + _REFUSED_S
            _log.warning("the store refuses a policy's class, so new data goes to the default class", rule=f"write={name}")
