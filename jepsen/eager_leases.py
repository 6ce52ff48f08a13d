"""Lowers the number of files that earn a lease, so that short tests get leases.

python -m jepsen.eager_leases MODULE ARGUMENT...      runs a module, with the number that FILES_VARIABLE has
"""

from __future__ import annotations

import os
import runpy
import sys
from typing import Final

#: By default, all work counts as bulk work. With PRODUCT, nothing is changed.
FILES_VARIABLE: Final = "KEEL_TEST_BULK_FILES"
PRODUCT: Final = "product"


def patch() -> None:
    if (files := os.environ.get(FILES_VARIABLE, "0")) != PRODUCT:
        lease_after(int(files))


def lease_after(files: int) -> None:
    """Let this number of files earn a lease, and keep it for 5 to 10 s."""
    from keelfs.client.lease import bulk_work, demand, held_directories

    vars(bulk_work).update(BULK_FILES=files, BRANCH_FILES=min(files, bulk_work.BRANCH_FILES))
    # A busy machine must not make a test lose its lease.
    vars(demand).update(IN_A_ROW_S=60.0)
    vars(held_directories).update(IDLE_S=5.0)


if __name__ == "__main__":
    patch()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
