"""What the tables of the harness refer to exists, and docs/internals/jepsen.md describes all workloads."""

from __future__ import annotations

import math
import re
from functools import partial
from pathlib import Path

import pytest

from jepsen.__main__ import main
from jepsen.defects import DEFECTS, MOUNT, SERVER
from jepsen.matrix import MATRICES, in_lanes
from jepsen.nemeses import NEMESES
from jepsen.run import suits
from jepsen.workloads import WORKLOADS

DOCS = Path(__file__).resolve().parents[3] / "docs" / "internals/jepsen.md"


def test_matrices_and_defects_name_what_there_is() -> None:
    pairs = {pair for matrix in MATRICES.values() for pair in matrix.pairs}
    pairs |= {(defect.workload, defect.nemesis) for defect in DEFECTS.values()}
    assert {workload for workload, _ in pairs} == set(WORKLOADS)
    assert {nemesis for _, nemesis in pairs} == set(NEMESES)
    assert {workload for workload, _ in MATRICES["short"].pairs} == set(WORKLOADS)
    assert all(suits(*pair) for pair in pairs)
    for defect in DEFECTS.values():
        assert defect.where in (SERVER, MOUNT)
        assert defect.what


def test_a_fault_ends_before_a_session_does() -> None:
    """What a session loses when it expires would be taken for a defect."""
    for nemesis in NEMESES.values():
        if nemesis.needs.expiry:
            assert nemesis.lasts_s[0] > nemesis.needs.session_ttl_s
            assert [workload for workload in WORKLOADS if suits(workload, nemesis.name)] == ["closed-files"]
        else:
            assert nemesis.lasts_s[1] * 4 <= nemesis.needs.session_ttl_s


def test_the_workloads_are_described() -> None:
    rows = re.findall(r"^\| ([\w-]+) \|", DOCS.read_text(), re.MULTILINE)
    assert [row for row in rows if row in WORKLOADS][: len(WORKLOADS)] == list(WORKLOADS)


def test_the_list_is_whole(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list"]) == 0
    told = capsys.readouterr().out
    assert all(name in told for table in (WORKLOADS, NEMESES, DEFECTS) for name in table)


@pytest.mark.parametrize("words", [["run", "nothing"], ["run", "names", "nothing"], ["matrix", "huge"], []])
def test_wrong_arguments(words: list[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(words)
    assert ended.value.code == 2


def test_lanes_share_the_work() -> None:
    """All of it once; or, when there is an end, again and again until then."""
    done: list[int] = []

    def task(number: int) -> str:
        done.append(number)
        return str(number)

    tasks = [partial(task, number) for number in range(10)]
    assert sorted(in_lanes(tasks, 2, math.inf)) == sorted(map(str, range(10)))
    assert sorted(done) == list(range(10))
    assert len(in_lanes(tasks, 2, 0.001)) > len(tasks)
