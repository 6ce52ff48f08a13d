"""Tests the guarantees in docs/internals/jepsen.md on a real cluster with real mounts, under injected faults.

See `python -m jepsen --help`.
"""

import os

# By default a cache keeps nothing unless 17% of its disk is free. No run, here or in bench/, may depend on that.
os.environ.setdefault("KEELFS_CACHE_FREE", "1%")
