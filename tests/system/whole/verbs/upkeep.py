"""The commands of an administrator that programs must not notice."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from tests.kit.waiting import wait_for
from tests.system.whole.model import VOLUMES
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import Skip, Step
from tests.system.whole.world import GROUPS, RECOVERY_S

_NEW_DATA_KEYS_MAX: Final = 50  # a volume has room for 100, and a repeated command may add two


def _some_volume(step: Step) -> str:
    return step.world.cluster.url_of(step.pick(list(VOLUMES)))


@verb(Kind.UPKEEP, weight=2)
def compact(step: Step) -> None:
    step.command("compact", _some_volume(step))


@verb(Kind.UPKEEP, weight=3)
def move_volume(step: Step) -> None:
    groups, volume = step.model.groups, step.pick(list(VOLUMES))
    groups[volume] = step.pick([group for group in GROUPS if group != groups[volume]])
    for reader in step.world.readers:
        reader.moves += reader.volume == volume
    step.command("volume", "move", step.world.cluster.url_of(volume), "--group", groups[volume], done="already")
    step.model.ages.record_event("a move to another Raft group", volume)
    if step.model.has_started:  # the new group has started too, and does not know of the claim
        step.command("volume", "claim", step.world.cluster.url_of(volume))


@verb(Kind.UPKEEP, weight=1)
def rotate_key(step: Step) -> None:
    if step.world.key_file is None:
        raise Skip
    url, rewrites = _some_volume(step), step.model.new_data_keys < _NEW_DATA_KEYS_MAX and step.pick([True, False])
    step.model.new_data_keys += rewrites
    step.command("volume", "key", "create", "--add", step.world.key_file)
    output = step.command("volume", "key", "rotate", url, *["--reencrypt"] * rewrites, done="already")
    for pid in re.findall(r"process (\d+) rewrites", output):
        wait_for(lambda pid=pid: not Path(f"/proc/{pid}/cwd").exists(), "the data to be rewritten", RECOVERY_S, every_s=0.1)


@verb(Kind.UPKEEP, weight=2)
def collect_garbage(step: Step) -> None:
    output = step.command("gc", _some_volume(step), "--delete", "--older-than", "0s", "--jobs", 1, done="of deleted data stay")
    assert "since the servers have started" not in output, f"gc tests nothing, because a verb lacks `claim_volumes`:\n{output}"


@verb(Kind.UPKEEP, weight=1)
def change_compression(step: Step) -> None:
    step.command("volume", "set", _some_volume(step), "--compression", step.pick(["none", "lz4", "zstd"]))


@verb(Kind.UPKEEP, weight=1)
def transfer_leadership(step: Step) -> None:
    step.command("cluster", "transfer", step.world.cluster.address, "--group", step.pick(GROUPS))
