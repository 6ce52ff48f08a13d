"""The model of keep=N assumes that checkpoint numbers give the order of the last changes. The verbs must preserve that."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.system.whole.expiry import CHECKPOINTS, Policy
from tests.system.whole.model import AREAS, Snapshot
from tests.system.whole.plan import Kind, Round, Verb
from tests.system.whole.run import Run
from tests.system.whole.step import ROOT, Step
from tests.system.whole.verbs import commands, files, policies
from tests.system.whole.world import MOUNTS

AREA = AREAS[0]


def restore_the_older_checkpoint(step: Step) -> None:
    old, new = (policies.checkpoint_name(step, AREA) for _ in range(2))
    step.call(files.unpack, old, b"old", 1, user=ROOT)
    step.call(os.mkdir, new, user=ROOT)
    step.call(files.replace, new / "shard", b"new", user=ROOT)
    commands.delete_snapshot(step)  # so that the restore must pick the next snapshot
    step.command("snapshot", "create", step.top / AREA, "both")
    step.model.snapshots["both"] = Snapshot(AREA, step.model.tree(AREA))
    step.call(os.unlink, old, user=ROOT)
    commands.restore_in_place(step)


def rename_an_old_file_to_a_checkpoint(step: Step) -> None:
    step.call(files.unpack, AREA / "early", b"new", 2, user=ROOT)
    step.call(files.unpack, policies.checkpoint_name(step, AREA), b"old", 1, user=ROOT)
    policies.move_in(step, AREA / "early", policies.checkpoint_name(step, AREA), ROOT)


def create_checkpoints_with_hard_links(step: Step) -> None:
    # Too far apart for `saving_order` to swap them.
    old, *_, new = (policies.checkpoint_name(step, AREA) for _ in range(11))
    step.call(os.mkdir, old, user=ROOT)
    step.call(os.chown, created_first := AREAS[1] / "start", ROOT, ROOT, user=ROOT)
    files.move(step, created_first, new, ROOT)
    for directory in (old, new):
        step.call(files.replace, shard := policies.checkpoint_name(step, directory), b"data", user=ROOT)
        step.call(os.link, shard, policies.checkpoint_name(step, directory), user=ROOT)


def keep_one(step: Step) -> None:
    for path in list((step.model.top / AREA).glob("ckpt-y-*")):  # one series
        files.move(step, AREA / path.name, AREA / path.name.replace("y", "x"), ROOT)
    policies.enforce(step, [Policy(AREA, keep=1)])
    assert len(list((step.top / AREA).glob(CHECKPOINTS))) == 1


@pytest.mark.full
@pytest.mark.rotating(3)
@pytest.mark.parametrize(
    "prepare",
    [restore_the_older_checkpoint, rename_an_old_file_to_a_checkpoint, create_checkpoints_with_hard_links],
)
def test_the_model_and_the_servers_keep_the_same_checkpoint(home: Path, prepare: Callable[[Step], None]) -> None:
    lane = [Verb(act.__name__, Kind.ALONE, 0, act) for act in (prepare, keep_one)]
    Run(home, seed=1, watches_backups=False).play([Round(MOUNTS[0], [lane])])
