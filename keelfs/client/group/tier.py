"""The cache group as a tier (blocks/tier.py)."""

from __future__ import annotations

from keelfs.client.blocks.tier import BlockData, Fetch, Tier
from keelfs.client.group.cache_group import CacheGroup


class GroupTier:
    """A Tier that reads from the cache group, and from `further` on a miss.

    It times the fetches from `further`, because they show whether a late member or a slow store caused a delay.
    """

    def __init__(self, group: CacheGroup, further: Tier) -> None:
        self._group = group
        self._further = further
        self._timeout = group.peers.peer_timeout

    async def read(self, fetch: Fetch) -> BlockData:
        if fetch.need is None and not fetch.is_warming:
            with self._timeout.read_ahead(fetch.ref):
                fetch.when_needed(lambda _: self._timeout.needed(fetch.ref))
                data = await self._read(fetch)
        else:
            data = await self._read(fetch)
        if data is not None:
            return data
        with self._timeout.own_fetch(fetch.ref):
            return await self._further.read(fetch)

    async def _read(self, fetch: Fetch) -> BlockData | None:
        if not fetch.is_whole:
            payload = await self._group.read(fetch.ref, fetch.place, *fetch.span.segments)
            return None if payload is None else BlockData(fetch.span.start, payload)
        if (hit := await self._group.read_whole(fetch.ref, fetch.place)) is None:
            return None
        stored, payload = hit
        # A member that caches blocks for the group (its weight is not 0) keeps no copies of other members' blocks, except in a
        # warm-up. This way, the capacities of the caches add up.
        return BlockData(0, payload, stored if fetch.is_warming or not self._group.settings.weight else None)
