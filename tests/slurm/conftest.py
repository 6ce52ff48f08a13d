"""Only `make slurm` and `make examples` collect these tests."""

from __future__ import annotations

import os

collect_ignore_glob = [] if "KEELFS_TEST_SLURM" in os.environ else ["test_*.py"]
