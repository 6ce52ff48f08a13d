"""A server that lets each mount have so few watches that ordinary work evicts some; see `Process.patch`."""

from __future__ import annotations

from typing import Final

from keelfs.metaserver.session.cache_interest import CacheInterest

WATCHES_MAX: Final = 16


def patch() -> None:
    init = CacheInterest.__init__
    CacheInterest.__init__ = lambda self, _, *others: init(self, WATCHES_MAX, *others)
