"""Both mounts change one directory, so that it is busy, or its lease rotates."""

from __future__ import annotations

from typing import Final

from tests.kit.real import busy_times
from tests.kit.real.floods import Flood
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import Step
from tests.system.whole.verbs import faults
from tests.system.whole.world import MOUNTS

#: How long to wait for a rotation. An earlier step may have disabled leases, so none is required; the summary counts them.
_ROTATION_TIMEOUT_S: Final = 12.0


@verb(Kind.ALONE, weight=0.5)
def flood_directory(step: Step) -> None:
    """Flood a new directory from both mounts.

    The number of files depends on the machine's speed, so the directory is outside the areas and never in the model.
    """
    world, name = step.world, f"flood{step.number}"
    step.log(name)
    with (flood := Flood(world.cluster, name, [world.home / mount / name for mount in MOUNTS])).running():
        step.model.tally["floods"]["with a rotation" if flood.rotates(_ROTATION_TIMEOUT_S) else "without a rotation"] += 1
        if step.pick([True, False]):
            faults.kill_worker(step)
    world.sync(MOUNTS)
    step.command("file", "remove", step.top / name, "--skip-trash")


@verb(Kind.ALONE, weight=1)
def take_turns(step: Step) -> None:
    """Check the times of a busy directory. The model has no such times, so the directory is outside the areas."""
    step.log(name := f"busy{step.number}")
    busy_times.take_turns(*(step.world.home / mount / name for mount in MOUNTS))
    step.world.sync(MOUNTS)
    step.command("file", "remove", step.top / name, "--skip-trash")


#: The verbs that take too long for `make test`.
SLOW: Final = (flood_directory,)
