"""A server for which a small overdraft is excessive; see `Process.patch`."""

from __future__ import annotations

from keelfs.metaserver.lease import overdrafts


def patch() -> None:
    overdrafts.EXTENDING_MAX = 4 << 20
