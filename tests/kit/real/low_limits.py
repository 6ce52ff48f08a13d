"""A mount or server with low limits, so that a small test exceeds them; see `Process.patch`."""

from __future__ import annotations

from typing import Final

from keelfs.base.bounded import Recent
from keelfs.client.blocks import disk_tier
from keelfs.client.cache.dir_cache import DirCache
from keelfs.client.junctions import volumes
from keelfs.fuseclient.kernel import nodes
from keelfs.metaserver.serving import listing_pages
from tests.kit.real import few_watches

#: The large caches and queues are this many times smaller.
DIVISOR: Final = 100
#: Dividing is not enough for the largest cache, which has the versions of the kernel's pages.
CACHE_ENTRIES_MAX: Final = 2000
OPEN_VOLUMES_MAX: Final = 3
NODES_MAX: Final = 300


def _lowered(limit: int) -> int:
    return min(limit // DIVISOR, CACHE_ENTRIES_MAX) if limit >= 10_000 else limit


def patch() -> None:
    init_recent, init_directories = Recent.__init__, DirCache.__init__
    Recent.__init__ = lambda self, limit: init_recent(self, _lowered(limit))
    DirCache.__init__ = lambda self, limit, huge, pinned: init_directories(self, _lowered(limit), _lowered(huge), pinned)
    disk_tier._ABSENT_MAX //= DIVISOR  # noqa: SLF001
    listing_pages.ENTRIES_MAX //= DIVISOR
    volumes.OPEN_MAX = OPEN_VOLUMES_MAX
    nodes.NODES_MAX = NODES_MAX
    few_watches.patch()
