"""A copy in memory of all objects of one kind, which one list and one watch keep current. Not for the CSI node plugin."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Final

from keelfs.base.log import get_logger
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.csi.api import Api, ApiError, Json, Kind

_RETRY: Final = RetryPolicy(0.5, 30.0)

_log = get_logger(__name__)


def name_of(one: Json) -> str:
    return str(one["metadata"]["name"])


async def follow(
    api: Api,
    kind: Kind,
    relist: Callable[[], Awaitable[str]],
    take: Callable[[Json, bool], None],
    namespace: str = "",
    *,
    labels: str = "",
    fields: str = "",
    troubled: Callable[[str], None] = lambda _: None,
) -> None:
    """List, then watch, until it is cancelled. `relist` returns the list's version. `take` gets each changed object, and
    whether it is gone. `troubled` gets each error, and "" for each answer."""
    version, backoff = "", Backoff(_RETRY)
    while True:
        try:
            version = version or await relist()
            async with contextlib.aclosing(api.watch(kind, version, namespace, labels=labels, fields=fields)) as changes:
                async for what, one in changes:
                    version = one["metadata"]["resourceVersion"]
                    backoff.reset()
                    troubled("")
                    if what != "BOOKMARK":
                        take(one, what == "DELETED")
        except ApiError as error:
            version = version if error.status in (0, HTTPStatus.TOO_MANY_REQUESTS) else ""
            if error.status not in (HTTPStatus.GONE, HTTPStatus.NOT_FOUND):
                _log.warning("cannot follow the changes", kind=kind.name, why=str(error))
                troubled(str(error))
        await asyncio.sleep(backoff.next())


class Watched:
    """`objects` has those for which `key` gives a key. It may lag, so read an object again before you act on its absence."""

    def __init__(
        self, api: Api, kind: Kind, key: Callable[[Json], str] = name_of, *, namespace: str = "", labels: str = ""
    ) -> None:
        self.objects: dict[str, Json] = {}
        self.listeners: list[Callable[[str, Json], None]] = []  # of each change; of a deletion, with the last state
        self._api = api
        self._kind = kind
        self._key = key
        self._namespace = namespace
        self._labels = labels

    async def run(self) -> None:
        """Until it is cancelled. A kind that the cluster does not know yet is empty."""
        await follow(self._api, self._kind, self._list, self._take, self._namespace, labels=self._labels)

    def resync(self) -> None:
        """Tell the listeners of every object again. This makes no request."""
        for one in list(self.objects.values()):
            self._take(one, gone=False)

    async def _list(self) -> str:
        found = await self._api.listing(self._kind, self._namespace, labels=self._labels)
        for key in self.objects.keys() - set(map(self._key, found.items)):
            self._take(self.objects[key], gone=True)
        for one in found.items:
            self._take(one, gone=False)
        return found.version

    def _take(self, one: Json, gone: bool) -> None:
        if not (key := self._key(one)):
            return
        one["metadata"].pop("managedFields", None)  # it is most of the memory
        if gone:
            self.objects.pop(key, None)
        else:
            self.objects[key] = one
        for listener in self.listeners:
            listener(key, one)
