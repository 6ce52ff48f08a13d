"""The tiers that hold blocks: memory (memory.py), the disk cache (disk_tier.py) and the store (store_tier.py). This package
also contains the requests to the store, presigned URLs, and the data path's settings.

The disk cache has three levels: disk_tier.py verifies blocks, block_cache.py chooses a disk and a thread, disk/ has the files.

To add a tier:

1. Write a class with the `read` of `Tier` (tier.py). It returns verified bytes, or passes the fetch on to the next tier.
   `GroupTier` (group/tier.py) is a short example.
2. Put it into the chain in `Transfers` (data/transfers.py). If it keeps written blocks, add it to `Transfers._stored`.
3. Count its hits in `Transfers.stats` and `Statistics.report` (statistics/reports.py), by a name in CACHES (protos/latency.py).
"""
