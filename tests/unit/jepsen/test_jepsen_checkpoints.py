"""The checker of a job's checkpoints on constructed histories, and the job itself on a local disk."""

from __future__ import annotations

import os
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from jepsen import history
from jepsen.checkers import checkpoints
from jepsen.checkers.checkpoints import BY_MARKER, BY_RENAME, KEPT, NO_ERROR, NO_WAIT, WHOLE
from jepsen.checkers.elections import ELECTION
from jepsen.checkers.verdict import Undecided
from jepsen.history import INFO, NEMESIS, OK, Kind, Operation
from jepsen.workloads import checkpoints as workload
from jepsen.workloads.workload import Recorder

FILES = {"rank0/0": "a", "rank1/0": "b", "rank1/1": "c"}


def operation(op: str, at: float, key: str = "", value: Any = None, result: Any = None, kind: Kind = OK) -> Operation:
    return Operation(0, 0, op, key, value, result, kind, at, at + 1)


def checkpoint(key: str, at: float, kind: Kind = OK, way: str = BY_MARKER) -> list[Operation]:
    """Return the saves of two ranks, and a publish that ends as `kind`."""
    parts = ({path: digest for path, digest in FILES.items() if path.startswith(rank)} for rank in ("rank0", "rank1"))
    saves = [replace(operation(checkpoints.SAVE, at, key, part), client=rank) for rank, part in enumerate(parts)]
    return [*saves, replace(operation(checkpoints.PUBLISH, at + 2, key, way, kind=kind), client=2)]


def load(key: str, files: dict[str, str]) -> Operation:
    return operation(checkpoints.LOAD, 20, result=[key, files] if key else None)


def loss(at: float, client: int) -> Operation:
    return Operation(NEMESIS, 0, "lose", "", None, f"client{client} (dead)", OK, at, at + 4)


def election(at: float) -> Operation:
    return Operation(NEMESIS, 0, ELECTION, "", None, None, OK, at, at + 1)


FIRST = checkpoint("1", 0)
MARKED, RENAMED = checkpoint("2", 10), checkpoint("2", 10, way=BY_RENAME)
REFUSED = [*RENAMED[:2], replace(RENAMED[2], result="error: EIO", kind=INFO), load("1", FILES)]
BOTH = [loss(13, 1), election(13)]
HOLE = load("2", {"rank0/0": "a", "rank1/0": "b"})
SLOW = replace(load("1", FILES), returned=60)
HISTORIES = {
    "whole": ([load("1", FILES)], set()),
    "a file is missing": ([load("1", {"rank0/0": "a", "rank1/0": "b"})], {WHOLE}),
    "a rank is missing": ([load("1", {"rank0/0": "a"})], {WHOLE}),
    "other contents": ([load("1", FILES | {"rank1/1": "x"})], {WHOLE}),
    "a temporary name is left": ([load("1", FILES | {"rank1/1.part": "c"})], {WHOLE}),
    "nothing is published": ([load("", {})], {KEPT}),
    "the last publish is lost": ([*checkpoint("2", 10), load("1", FILES)], {KEPT}),
    "an unanswered publish is lost": ([*checkpoint("2", 10, INFO), load("1", FILES)], set()),
    "an unanswered publish has a hole": ([*checkpoint("2", 10, INFO), load("2", {})], {WHOLE}),
    "published after the load": ([load("1", FILES), *checkpoint("2", 30)], set()),
    "a node is lost": ([operation("log", 5, result="error: ENOTCONN", kind=INFO), load("1", FILES)], set()),
    "a hole after a double failure": ([*MARKED, *BOTH, HOLE], set()),
    "a hole after the loss of a rank": ([*MARKED, loss(13, 1), HOLE], {WHOLE}),
    "a hole after an election": ([*MARKED, election(13), HOLE], {WHOLE}),
    "a hole that the leader had the time to log": ([*MARKED, loss(13, 1), election(15), HOLE], {WHOLE}),
    "a hole of the rank that survived": ([*MARKED, loss(13, 0), election(13), HOLE], {WHOLE}),
    "a hole in a renamed checkpoint": ([*RENAMED, *BOTH, HOLE], {WHOLE}),
    "other contents after a double failure": ([*MARKED, *BOTH, load("2", FILES | {"rank1/1": "x"})], {WHOLE}),
    "a marker is lost in a double failure": ([*MARKED, loss(13, 2), election(13), load("1", FILES)], set()),
    "a rename is refused after a double failure": ([*REFUSED, *BOTH], set()),
    "a rename is refused after the loss of a rank": ([*REFUSED, loss(13, 1)], {NO_ERROR}),
    "a wait after a double failure": ([*BOTH, SLOW], set()),
    "a wait after the loss of a rank": ([loss(13, 1), SLOW], {NO_WAIT}),
    "a survivor gets an error": ([operation(checkpoints.LOAD, 5, result="error: EIO", kind=INFO)], {NO_ERROR}),
}


@pytest.mark.parametrize("name", HISTORIES)
def test_the_checker_finds_exactly_the_broken_laws(name: str) -> None:
    operations, laws = HISTORIES[name]
    assert {violation.law for violation in checkpoints.check([*FIRST, *operations])} == laws


def test_a_history_in_which_no_checkpoint_is_read_proves_nothing() -> None:
    with pytest.raises(Undecided):
        checkpoints.check([*checkpoint("1", 0, INFO), load("", {})])


def test_a_restart_is_timed_from_the_first_loss_of_a_rank() -> None:
    def resume(at: float, *ranks: int) -> Operation:
        return operation(checkpoints.RESUME, at, value=list(ranks))

    resumes = [resume(0, 0, 1), resume(14, 0, 2), resume(26, 1, 2), resume(59, 0, 1)]
    losses = [loss(3, 2), loss(10, 1), loss(20, 0), loss(40, 2), loss(50, 1)]  # the first one hits a spare node
    assert checkpoints.restarts(resumes, [*losses, election(41)]) == {
        "plain": {"count": 2, "median_s": 6.0, "max_s": 7.0},
        "with an election": {"count": 1, "median_s": 20.0, "max_s": 20.0},
    }


def test_the_job_passes_on_a_local_disk_until_a_file_is_cut_short(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workload, "_LINE_S", 0.0)
    monkeypatch.setattr(workload, "_HUNDREDS", (8, 8))
    root, events, job = tmp_path / "mounts/client0/jepsen", tmp_path / "events", workload.CheckpointsWorkload()
    root.mkdir(parents=True)
    (tmp_path / "mounts/client1").symlink_to("client0")
    job.prepare(root)
    with open(events, "ab") as file:
        recorder = Recorder(file.fileno(), 0.0, 0, 0, random.Random(1))

        def broken_laws() -> list[str]:
            job.finish(root, recorder)
            operations = history.pair(history.read_events(events.read_text().splitlines(), "events"))
            return [violation.law for violation in job.check(operations)]

        step = job.program(root, recorder)
        for _ in range(6):
            step()
        assert broken_laws() == []
        (latest,) = (root / "checkpoints").iterdir()
        os.truncate(next(path for path in latest.rglob("*0") if path.is_file()), 1)
        assert broken_laws() == [WHOLE]
