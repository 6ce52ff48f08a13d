"""Follows all objects of a kind with one list and one watch, and keeps only a small extract of each."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from http import HTTPStatus
from typing import Final, Generic, TypeVar

from keelfs.base.log import get_logger
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.csi.api import Api, ApiError, Json, ResourceKind

T = TypeVar("T")

OBJECTS_MAX: Final = 200_000
_RETRY: Final = RetryPolicy(0.5, 30.0)

_log = get_logger(__name__)


class Informer(Generic[T]):
    """Follows the objects of a kind. `extract` returns None for one that is of no interest. `labels`, `fields`: selectors."""

    def __init__(
        self, api: Api, kind: ResourceKind, extract: Callable[[Json], T | None], *, labels: str = "", fields: str = ""
    ) -> None:
        self.by_uid: dict[str, T] = {}
        self.is_listed = False
        self.trouble = ""  # why `by_uid` may be out of date
        self.changed: Final = asyncio.Event()  # set when one of these three changes
        self._api, self._kind, self._extract = api, kind, extract
        self._labels, self._fields = labels, fields

    async def run(self) -> None:
        """Follow the objects' changes until cancelled. A kind that the cluster does not know yet stays unlisted."""
        version, backoff = "", Backoff(_RETRY)
        while True:
            try:
                version = version or await self._list()
                watch = self._api.watch(self._kind, version, labels=self._labels, fields=self._fields)
                async with contextlib.aclosing(watch) as changes:
                    async for what, one in changes:
                        version = one["metadata"]["resourceVersion"]
                        backoff.reset()
                        self._troubled("")
                        if what != "BOOKMARK" and self._put(self.by_uid, one, is_gone=what == "DELETED"):
                            self.changed.set()
            except ApiError as error:
                version = version if error.status in (0, HTTPStatus.TOO_MANY_REQUESTS) else ""
                if error.status not in (HTTPStatus.GONE, HTTPStatus.NOT_FOUND):
                    _log.warning("cannot follow the changes", kind=self._kind.name, why=str(error))
                    self._troubled(str(error))
            await asyncio.sleep(backoff.next())

    def _troubled(self, why: str) -> None:
        if why != self.trouble:
            self.trouble = why
            self.changed.set()

    async def _list(self) -> str:
        fresh: dict[str, T] = {}
        async for page in self._api.pages(self._kind, labels=self._labels, fields=self._fields):
            for found in page.items:
                self._put(fresh, found, is_gone=False)
        self.by_uid, self.is_listed, self.trouble = fresh, True, ""
        self.changed.set()
        return page.version

    def _put(self, by_uid: dict[str, T], found: Json, *, is_gone: bool) -> bool:
        """Whether this has changed anything."""
        uid, extract = found["metadata"]["uid"], None
        with contextlib.suppress(LookupError, TypeError, ValueError):  # an odd object costs only itself
            extract = None if is_gone else self._extract(found)
        if extract == by_uid.get(uid):
            return False
        if extract is None:
            del by_uid[uid]
        elif uid in by_uid or len(by_uid) < OBJECTS_MAX:
            by_uid[uid] = extract
        return True
