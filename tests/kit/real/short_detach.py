"""A patch for a mount (`Cluster.mount_patch`): it soon gives up repeating its detach."""

from __future__ import annotations

from keelfs.client.session.timeouts import Timeouts


def patch() -> None:
    Timeouts.detach_s = 0.5  # type: ignore[assignment, method-assign]
