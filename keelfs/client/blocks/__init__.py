"""The caches of blocks, in memory (memory.py) and on disk (block_cache.py); also presigned URLs and the data path's settings.

A new cache tier goes here too. To connect it:

1. Ask it in `BlockSource._load_whole` and `BlockSource._load_range` (data/block_source.py), before the store. Both run in
   worker threads. A tier that runs on the event loop goes beside the cache group instead, in `_run` and `_segments`.
2. Create it in `_data_path` (assembly.py). `StoreDataPath` (data/data_path.py) passes it on.
3. Count its hits in `StoreDataPath.stats` and `Statistics.report` (statistics/reports.py), by a name in CACHES
   (protos/latency.py).
"""
