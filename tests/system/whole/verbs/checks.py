"""Comparisons of the system with the model."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final

from tests.kit.waiting import wait_for
from tests.system.whole.identities import acting_as
from tests.system.whole.model import AREAS, VOLUMES
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import USER, Step
from tests.system.whole.tree import require_equal
from tests.system.whole.verbs.access import search_for_secrets
from tests.system.whole.verbs.changelog import compare_readers
from tests.system.whole.verbs.files import compare_open_file
from tests.system.whole.verbs.quotas import compare_quotas
from tests.system.whole.world import FAR, MOUNTS, RECOVERY_S


@verb(Kind.FILES, weight=25)
def compare_entry(step: Step) -> None:
    step.log(str(place := step.entry()))
    step.compare(place)


@verb(Kind.FILES, weight=5)
def compare_area(step: Step) -> None:
    step.log(str(area := step.pick(AREAS)))
    step.compare(area)
    step.world.submounts[step.mount].check()


@verb(Kind.FILES, weight=3)
def compare_snapshot(step: Step) -> None:
    name, (directory, tree) = step.pick(list(step.model.snapshots.items()))
    step.log(name)
    require_equal(step.top / directory / ".snapshots" / name, tree)


@verb(Kind.ALONE, weight=1)
def compare_warm_mounts(step: Step) -> None:
    step.log("with their open files and submounts; the logs")
    for file in step.model.open_files:
        compare_open_file(step.world, file)
    for mount in MOUNTS:
        compare_everything(step, step.world.home / mount)
        step.world.submounts[mount].check()
    assert not (errors := step.world.logged_errors()), errors[:5]


@verb(Kind.ALONE, weight=0.7)
def compare_fresh_mount(step: Step) -> None:
    step.log("from an empty cache")
    with step.world.fresh_mount() as top:
        compare_everything(step, top)


@verb(Kind.ALONE, weight=0.7)
def compare_mirror(step: Step) -> None:
    """Compare the mirror with the model. A mirror lags, so it only has to match eventually."""
    step.log("when it has caught up")
    step.world.sync(MOUNTS)
    errors = []

    def is_equal() -> bool:
        try:
            compare_everything(step, step.world.home / FAR)
        except (AssertionError, OSError) as error:
            errors.append(error)
            return False
        return True

    try:
        wait_for(is_equal, "the mirror to catch up", RECOVERY_S, every_s=0.5)
    except AssertionError as error:
        raise AssertionError(f"{error}: {errors[-1]}") from errors[-1]


@verb(Kind.ALONE, weight=0.3)
def fsck(step: Step) -> None:
    step.command("fsck", "--deep", f"keel://{step.world.cluster.address}", "--jobs", 1)


#: The verbs that `final_check` includes.
AT_THE_END: Final = (
    compare_readers,
    compare_warm_mounts,
    compare_quotas,
    compare_fresh_mount,
    compare_mirror,
    search_for_secrets,
    fsck,
)


def final_check(step: Step) -> None:
    """The last step of each run."""
    for check in AT_THE_END:
        check(step)
    step.world.unmount()
    step.world.listed.check()
    step.command("cluster", "verify", step.world.cluster.address)
    assert not (errors := step.world.logged_errors()), errors[:5]


def compare_everything(step: Step, top: Path) -> None:
    for place in VOLUMES.values():
        step.compare(place, top)
    for directory in (*VOLUMES.values(), *AREAS):
        expected = {name: snapshot.tree for name, snapshot in step.model.snapshots.items() if snapshot.directory == directory}
        actual = _snapshots_in(top / directory)
        assert actual == expected.keys(), f"{top / directory} has the snapshots {sorted(actual)}, not {sorted(expected)}"
        for name, tree in expected.items():
            require_equal(top / directory / ".snapshots" / name, tree)


def _snapshots_in(directory: Path) -> set[str]:
    """List a directory's snapshots as a plain user, who does not see the snapshots of backups."""
    with acting_as(USER), contextlib.suppress(FileNotFoundError):
        return set(os.listdir(directory / ".snapshots"))
    return set()
