"""Storage classes, for the runs that have the second volume in a bucket."""

from __future__ import annotations

import json
import os
from typing import Final

import pytest

from tests.kit.stores.class_server import PRICES
from tests.kit.waiting import wait_for
from tests.system.whole.model import Place, volume_of
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import ROOT, SIZES, Step
from tests.system.whole.tree import JUNCTION
from tests.system.whole.verbs import faults, files, upkeep
from tests.system.whole.world import RECOVERY_S

_TOP: Final = Place(JUNCTION)


def _set_policy(step: Step, directory: Place, text: str) -> None:
    step.command("volume", "set", step.world.url(_TOP), *PRICES)
    step.command("policy", "set", step.world.url(directory), text, "--yes")


def _run_pass(step: Step, directory: Place, name: str) -> int:
    """Run the policies, and return the bytes that they have moved to the class `name`."""
    passes = json.loads(step.command("policy", "run", step.world.url(directory), "--json", is_logged=False))
    moved: int = sum(policy["last_pass"]["moved_bytes"] for policy in passes)
    step.model.tally["bytes moved to"][name] += moved
    return moved


@verb(Kind.UPKEEP, weight=5, needs_bucket=True)
def move_to_class(step: Step) -> None:
    """Move all data to a class that programs can read. Meanwhile, new data gets a class too."""
    name = step.pick(["WARM", "COLD"])
    _set_policy(step, _TOP, f"move={name} unmodified=0s; write=WARM")
    _run_pass(step, _TOP, name)
    step.command("policy", "remove", step.world.url(_TOP), "--yes", done="no policy")


@verb(Kind.UPKEEP, weight=2, needs_bucket=True)
def recall_all(step: Step) -> None:
    step.command("file", "recall", step.world.url(_TOP))


@verb(Kind.ALONE, weight=2, needs_bucket=True)
def archive_and_recall(step: Step) -> None:
    """Archive a file, run a gc, a move or a failover, and then recall the file.

    The file is new, because the model does not know which existing files share objects.
    """
    world, directory = step.world, step.new_name(_TOP)
    step.call(os.mkdir, directory, user=ROOT)
    step.call(files.replace, file := directory / "archived", step.data(SIZES[-1]), user=ROOT)
    world.sync([step.mount])
    _set_policy(step, directory, "move=GLACIER unmodified=0s")

    def is_archived() -> bool:
        _run_pass(step, directory, "GLACIER")
        return "GLACIER:" in step.command("file", "info", step.top / file, is_logged=False)

    wait_for(is_archived, "the file to be archived", RECOVERY_S, every_s=0.5)
    step.command("policy", "remove", world.url(directory), "--yes")
    step.pick([upkeep.collect_garbage, upkeep.move_volume, _fail_over])(step)
    with world.fresh_mount() as top:
        with pytest.raises(OSError, match="No medium"):
            (top / file).read_bytes()
        step.command("file", "recall", step.target(directory))
        step.compare(directory, top)


def _fail_over(step: Step) -> None:
    faults.kill_leader_of(step, step.model.groups[volume_of(_TOP)])
