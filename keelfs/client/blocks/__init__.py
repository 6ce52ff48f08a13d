"""What the data path (data/) and cache groups (group/) share: the caches of blocks, in memory and on disk, and their URLs.

data/block_source.py decides which cache a read tries.
"""
