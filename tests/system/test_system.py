"""The test of the whole system, and the proof that it finds defects. `make system` runs it for an hour."""

from __future__ import annotations

import itertools
import secrets
from pathlib import Path

import pytest

from tests.system import defects, plan
from tests.system.run import Failure, Run, for_seconds
from tests.system.verbs.checks import AT_THE_END


def test_each_verb_once(home: Path) -> None:
    run, verbs = Run(home, seed=1), [verb for verb in plan.VERBS if verb.act not in AT_THE_END]
    run.play(plan.each_once(verbs, 1, run.used))
    assert [verb.name for verb in verbs if not run.used[verb.name]] == [], "these found nothing to work on"


@pytest.mark.soak
def test_ten_minutes_at_random(home: Path) -> None:
    seed = secrets.randbelow(10**6)
    Run(home, seed).play(for_seconds(plan.at_random(seed), 600))


@pytest.mark.soak
def test_a_seed_repeats_its_steps(home: Path) -> None:
    histories = []
    for name in ("first", "second"):
        (home / name).mkdir()
        home.chmod(0o755)
        run = Run(home / name, seed=2)
        run.play(itertools.islice(plan.at_random(seed=2), 100))
        histories.append(run.history())
    assert histories[0] == histories[1]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("defect", "finding"),
    [
        ("frees-what-snapshots-keep", "Input/output error|gives EIO|was freed"),  # by a read, or by a restore
        ("moves-lose-times", r"differs from the model:\n.*mtime_ns is None"),
        ("misses-writes", r"has b.* at \d+ of \d+, not "),
    ],
    ids=list(defects.OWN),
)
def test_a_planted_defect_is_found(home: Path, defect: str, finding: str) -> None:
    with pytest.raises(Failure, match=finding):
        Run(home, seed=129, defect=defect).play(itertools.islice(plan.at_random(seed=129), 3000))
