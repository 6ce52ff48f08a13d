"""The page on sizing follows its own rules, and the Helm chart has the defaults of its first row."""

from __future__ import annotations

import math
import re
from pathlib import Path

import pytest
import yaml

from keelfs.metaserver.backup.rehearsals import SPACE_FACTOR
from keelfs.raft.membership import MEMBERS_MAX

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/operations/sizing.md").read_text()
ROWS = [
    [float(one) for one in row] for row in re.findall(r"^\| (\d+) million \|" + r" ([\d.]+) GiB \|" * 4, PAGE, re.MULTILINE)
]


def stated(pattern: str) -> float:
    [found] = re.findall(pattern.replace("N", r"([\d,]+)"), PAGE)
    return float(found.replace(",", ""))


def gibibytes(quantity: str) -> float:
    return int(quantity[:-2]) / {"Mi": 1024, "Gi": 1}[quantity[-2:]]


def test_the_rows_follow_the_rules() -> None:
    own = stated("N MiB for the server") / 2**10 + stated("with up to N mounts") * stated("N KiB a mount") / 2**20
    assert [row[0] for row in ROWS] == [10, 100, 500]
    for millions, state, memory, all_cached, disk in ROWS:
        assert state == pytest.approx(millions * 1e6 * stated("N bytes a file") / 2**30, abs=0.05)
        needed = own + state / 4, own + state, stated("N times the state") * state + stated("N GiB for the log")
        assert all(1 <= given / least < 1.6 for given, least in zip((memory, all_cached, disk), needed, strict=True))


def test_the_disks_leave_room_for_a_rehearsal() -> None:
    for _, state, _, _, disk in ROWS:
        assert disk - state - stated("N GiB for the log") > SPACE_FACTOR * state + 1


def test_the_rows_for_raft_groups_multiply_the_largest_one() -> None:
    millions, _, memory, _, disk = ROWS[-1]
    lines = re.findall(r"^\| \d+ billion .*", PAGE, re.MULTILINE)
    rows = [[int(one.replace(",", "")) for one in re.findall(r"[\d,]+", line)] for line in lines]
    assert rows[-1][0] == 10
    for billions, groups, state, together, machines, *of_machine in rows:
        assert groups * millions == billions * 1000
        assert state == round(billions * 1e9 * stated("N bytes a file") / 2**30)
        assert machines <= MEMBERS_MAX
        assert together == math.ceil(3 * groups / machines)
        assert of_machine == [2 * together, memory * together, disk * together]


def test_the_chart_has_the_defaults_of_the_first_row() -> None:
    meta = yaml.safe_load((ROOT / "packaging/helm/keelfs/values.yaml").read_text())["meta"]
    assert [gibibytes(meta["resources"]["requests"]["memory"]), gibibytes(meta["storage"]["size"])] == ROWS[0][2::2]
    assert meta["replicas"] == stated(r"up to 1,000 \| N voters")
