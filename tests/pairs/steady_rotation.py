"""A patch for mounts: they stay in a lease's rotation even if it makes them no faster, as happens on a busy machine."""

from __future__ import annotations

import math

from jepsen import defects
from keelfs.client.lease import rotation


def patch() -> None:
    take_part = vars(rotation.Rotation)["_take_part"]
    defects.patch(rotation.Rotation, _take_part=lambda self, unleased_s: take_part(self, math.inf))
    defects.patch(rotation, _IDLE_S=rotation.QUANTUM_S, _WAITING_FRACTION=0)  # a program may just be waiting for a CPU
