"""The cache group as a tier (blocks/tier.py)."""

from __future__ import annotations

from keelfs.client.blocks.tier import BlockData, Fetch, Tier
from keelfs.client.group.cache_group import CacheGroup


class GroupTier:
    """A Tier. It times the fetches that go on to `further`, because they tell whether a late member is to blame."""

    def __init__(self, group: CacheGroup, further: Tier) -> None:
        self._group = group
        self._further = further
        self._timeout = group.peers.peer_timeout

    async def read(self, fetch: Fetch) -> BlockData:
        if fetch.need is None and not fetch.is_warming:
            with self._timeout.read_ahead(fetch.ref):
                fetch.when_needed(lambda _: self._timeout.needed(fetch.ref))
                found = await self._read(fetch)
        else:
            found = await self._read(fetch)
        if found is not None:
            return found
        with self._timeout.own_fetch(fetch.ref):
            return await self._further.read(fetch)

    async def _read(self, fetch: Fetch) -> BlockData | None:
        if not fetch.is_whole:
            payload = await self._group.read(fetch.ref, fetch.place, *fetch.span.segments)
            return None if payload is None else BlockData(fetch.span.start, payload)
        if (found := await self._group.read_whole(fetch.ref, fetch.place)) is None:
            return None
        # A member with a weight keeps no copies of others' blocks, so that the caches add up.
        return BlockData(0, found[1], found[0] if fetch.is_warming or not self._group.settings.weight else None)
