"""A server that does not log held changes because of their age, so that its death always loses them; see `Process.patch`."""

from __future__ import annotations

import math

from keelfs.metaserver.lease import held_changes


def patch() -> None:
    vars(held_changes)["HOLD_S"] = math.inf
