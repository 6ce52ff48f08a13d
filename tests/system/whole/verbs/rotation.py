"""Both mounts flood one directory, so that its lease rotates."""

from __future__ import annotations

from typing import Final

from tests.kit.real.floods import Flood
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import Step
from tests.system.whole.verbs import faults
from tests.system.whole.world import MOUNTS

#: An earlier step may have forbidden leases, so a flood does not insist on a rotation. The run's summary counts them.
_PATIENCE_S: Final = 12.0


@verb(Kind.ALONE, weight=0.5)
def flood_directory(step: Step) -> None:
    """How many files it makes depends on the machine. So they lie outside the areas, and the model never has them."""
    world, name = step.world, f"flood{step.number}"
    step.tell(name)
    with (flood := Flood(world.cluster, name, [world.home / mount / name for mount in MOUNTS])).running():
        step.model.tally["floods"]["with a rotation" if flood.rotates(_PATIENCE_S) else "without a rotation"] += 1
        if step.pick([True, False]):
            faults.kill_worker(step)
    world.sync(MOUNTS)
    step.command("file", "remove", step.top / name, "--skip-trash")


#: The verbs that take too long for `make test`.
SLOW: Final = (flood_directory,)
