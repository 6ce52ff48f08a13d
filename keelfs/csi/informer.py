"""Follows all objects of a kind with one list and one watch, and keeps only a small extract of each."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from keelfs.csi.api import Api, Json, Kind
from keelfs.csi.watched import follow

T = TypeVar("T")

OBJECTS_MAX: Final = 200_000


class Informer(Generic[T]):
    """`extract` returns None for an object that is of no interest. `labels`, `fields`: selectors."""

    def __init__(
        self, api: Api, kind: Kind, extract: Callable[[Json], T | None], *, labels: str = "", fields: str = ""
    ) -> None:
        self.by_uid: dict[str, T] = {}
        self.is_listed = False
        self.trouble = ""  # why `by_uid` may be out of date
        self.changed: Final = asyncio.Event()  # set when one of these three changes
        self._api, self._kind, self._extract = api, kind, extract
        self._labels, self._fields = labels, fields

    async def run(self) -> None:
        """Until it is cancelled."""
        await follow(
            self._api, self._kind, self._list, self._take, labels=self._labels, fields=self._fields, troubled=self._troubled
        )

    def _take(self, found: Json, is_gone: bool) -> None:
        if self._put(self.by_uid, found, is_gone=is_gone):
            self.changed.set()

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
