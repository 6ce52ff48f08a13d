"""Benchmarks: KeelFS beside a local directory and JuiceFS, on the same disk, in the same run, interleaved.

Each one is a program of its own. The pages in `recording.PAGES` have their commands and their tables.
"""

import jepsen  # noqa: F401  # it sets KEELFS_CACHE_FREE for all clients
