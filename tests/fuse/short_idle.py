"""A mount that closes idle volumes after a second; see `Process.patch`."""

from __future__ import annotations

from keelfs.client.junctions import volumes


def patch() -> None:
    vars(volumes).update(IDLE_S=1.0, _LOOK_S=0.1)
