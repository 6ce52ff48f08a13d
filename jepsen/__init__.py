"""A real cluster, real mounts, real faults, and a judge: every promise of docs/internals/jepsen.md, tried.
`python -m jepsen --help`."""

import os

# By default a cache keeps nothing unless 17% of its disk is free. No run, here or in bench/, may depend on that.
os.environ.setdefault("KEELFS_CACHE_FREE", "1%")
