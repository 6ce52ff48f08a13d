"""The test of the whole system, and the proof that it finds defects. `make system` runs it for an hour."""

from __future__ import annotations

import itertools
import secrets
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.system.whole import plan
from tests.system.whole.run import Failure, Run, for_seconds
from tests.system.whole.step import Step
from tests.system.whole.verbs import backups, classes, policies, rotation, upkeep
from tests.system.whole.verbs.checks import AT_THE_END
from tests.system.whole.world import MOUNTS


def test_each_verb_once(home: Path) -> None:
    run, verbs = (
        Run(home, seed=1, watches_backups=False),
        [verb for verb in plan.verbs_of(1) if verb.act not in AT_THE_END + backups.SLOW + policies.SLOW + rotation.SLOW],
    )
    run.play(plan.each_once(verbs, 1, run.used))
    assert [verb.name for verb in verbs if not run.used[verb.name]] == [], "these found nothing to work on"
    assert run.count("expired by")


def in_order(*acts: Callable[[Step], None]) -> list[plan.Round]:
    verbs = {verb.act: verb for verb in plan.VERBS}
    return [plan.Round(MOUNTS[0], [[verbs[act]]]) for act in acts]


@pytest.mark.full
def test_each_slow_verb_once(home: Path) -> None:
    run = Run(home, seed=1)
    run.play(in_order(backups.back_up, *[act for slow in backups.SLOW for act in (slow, upkeep.collect_garbage)]))
    assert [act.__name__ for act in backups.SLOW if not run.used[act.__name__]] == []


@pytest.mark.full
def test_each_slow_verb_of_policies_once(home: Path) -> None:
    run = Run(home, seed=1)
    run.play(in_order(policies.save_checkpoints, *policies.SLOW, backups.restore_earlier_state, policies.expire))
    assert [act.__name__ for act in policies.SLOW if not run.used[act.__name__]] == []


@pytest.mark.full
def test_each_verb_of_storage_classes_once(home: Path) -> None:
    run = Run(home, seed=3)
    acts = classes.move_to_class, classes.archive_and_recall, classes.recall_all
    run.play(in_order(backups.back_up, *acts, upkeep.collect_garbage))
    assert [act.__name__ for act in acts if not run.used[act.__name__]] == []
    assert run.count("bytes moved to")


@pytest.mark.full
def test_ten_minutes_at_random(home: Path) -> None:
    seed = secrets.randbelow(10**6)
    (run := Run(home, seed)).play(for_seconds(plan.at_random(seed), 600))
    assert run.count("expired by"), seed
    assert run.count("compared in"), seed


@pytest.mark.full
def test_a_flood_makes_the_lease_rotate(home: Path) -> None:
    (run := Run(home, seed=1)).play(in_order(*rotation.SLOW * 2))
    assert "with a rotation" in "".join(run.summary())


@pytest.mark.full
def test_a_seed_repeats_its_steps(home: Path) -> None:
    histories = []
    for name in ("first", "second"):
        (home / name).mkdir()
        home.chmod(0o755)
        run = Run(home / name, seed=2)
        run.play(itertools.islice(plan.at_random(seed=2), 100))
        histories.append(run.history())
    assert histories[0] == histories[1]


@pytest.mark.full
@pytest.mark.parametrize(
    ("defect", "finding"),
    [
        ("frees-what-snapshots-keep", "Input/output error|gives EIO|was freed|in the delete queue"),  # whichever is first
        ("moves-lose-times", r"differs from the model:\n.*mtime_ns is None"),
        ("misses-writes", r"has b.* at \d+ of \d+, not "),
    ],
    ids=["frees-what-snapshots-keep", "moves-lose-times", "misses-writes"],
)
def test_a_planted_defect_is_found(home: Path, defect: str, finding: str) -> None:
    """The backups are not replayed after each step: this process lacks the defect, and would only get other digests.
    For the same reason, the seed is one that draws no rehearsal and no disaster in its first thousand steps."""
    with pytest.raises(Failure, match=finding):
        Run(home, seed=130, defect=defect, watches_backups=False).play(itertools.islice(plan.at_random(seed=130), 3000))


@pytest.mark.full
@pytest.mark.parametrize(
    ("defect", "acts", "finding"),
    [
        ("ignores-clock-jumps", [policies.expire_around_clock_jump], "had a reason to stay: .*(by the clock|by a jump)"),
        ("ignores-reads", [policies.expire_unread], "had a reason to stay: .*'read'"),
        ("keeps-one-more", [policies.save_checkpoints] * 3 + [policies.expire], "have not expired: .*ckpt-"),
    ],
    ids=["ignores-clock-jumps", "ignores-reads", "keeps-one-more"],
)
def test_a_defect_of_policies_is_found(home: Path, defect: str, acts: list[Callable[[Step], None]], finding: str) -> None:
    with pytest.raises(Failure, match=finding):
        Run(home, seed=1, defect=defect, watches_backups=False).play(in_order(*acts * 10))


@pytest.mark.full
def test_a_gc_that_breaks_a_listed_backup_is_found(home: Path) -> None:
    steps = in_order(backups.restore_earlier_state, *[upkeep.collect_garbage] * 8)
    with pytest.raises(Failure, match=r"collect_garbage: the listed backup \S+ lacks \S+/chunks/"):
        Run(home, seed=1, defect="forgets-lost-backups").play(steps)
