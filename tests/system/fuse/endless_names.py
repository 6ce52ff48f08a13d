"""Patches a mount so that it never relies on cached names expiring; see `Process.patch`."""

from __future__ import annotations

from keelfs.fuseclient.kernel import gates, notify


def patch() -> None:
    gates.CACHED_S = notify.CACHED_S = 3600.0
