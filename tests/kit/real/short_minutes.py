"""Runs a module with short intervals for reporting reads and for starting policies.

    python -m tests.kit.real.short_minutes MODULE ARGUMENTS...

uvloop's timers do not follow jepsen/clock.py, so a test that skips days would still wait a minute for each.
"""

import runpy
import sys
from unittest.mock import patch

if __name__ == "__main__":
    del sys.argv[0]
    with (
        patch("keelfs.client.files.access_times.USES_S", 0.2),
        patch("keelfs.metaserver.lifecycle.runner.SCAN_INTERVAL_S", 0.2),
    ):
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
