"""The page on sizing follows its own rules, and the Helm chart has the defaults of its first row."""

from __future__ import annotations

import math
import re
from pathlib import Path

import pytest
import yaml

from bench import footprint, recording
from keelfs.metaserver.backup.rehearsals import SPACE_FACTOR
from keelfs.raft.membership import MEMBERS_MAX

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/operations/sizing.md").read_text()
ROWS = [
    [float(cell) for cell in row] for row in re.findall(r"^\| (\d+) million \|" + r" ([\d.]+) GiB \|" * 4, PAGE, re.MULTILINE)
]


def stated(pattern: str) -> float:
    """Return the number that the page has in the place of the `N` in `pattern`."""
    [number] = re.findall(pattern.replace("N", r"([\d,]+)"), PAGE)
    return float(number.replace(",", ""))


def gibibytes(quantity: str) -> float:
    return int(quantity[:-2]) / {"Mi": 1024, "Gi": 1}[quantity[-2:]]


def test_the_sizing_table_follows_the_documented_formulas() -> None:
    overhead = stated("N MiB for the server") / 2**10 + stated("with up to N mounts") * stated("N KiB a mount") / 2**20
    assert [row[0] for row in ROWS] == [10, 100, 500]
    for millions, state, memory, all_cached, disk in ROWS:
        assert state == pytest.approx(millions * 1e6 * stated("N bytes a file") / 2**30, abs=0.05)
        needed = overhead + state / 4, overhead + state, stated("N times the state") * state + stated("N GiB for the log")
        assert all(
            1 <= recommended / minimum < 1.6 for recommended, minimum in zip((memory, all_cached, disk), needed, strict=True)
        )


def test_the_formulas_allow_for_what_was_measured() -> None:
    rows = re.findall(r"^\| (.+) \| ([\d,]+) \|$", recording.recorded("footprint"), re.MULTILINE)
    measured = {name: int(figure.replace(",", "")) for name, figure in rows}
    assert measured[footprint.STATE] <= stated("N bytes a file")
    assert measured[footprint.SERVER] <= stated("N MiB for the server")
    assert measured[footprint.SESSION] <= stated("N KiB a mount")


def test_the_recommended_disks_have_room_for_a_restore_rehearsal() -> None:
    for _, state, _, _, disk in ROWS:
        assert disk - state - stated("N GiB for the log") > SPACE_FACTOR * state + 1


def test_the_sizing_table_for_raft_groups_is_derived_from_the_largest_single_group() -> None:
    millions, _, memory, _, disk = ROWS[-1]
    lines = re.findall(r"^\| \d+ billion .*", PAGE, re.MULTILINE)
    rows = [[int(number.replace(",", "")) for number in re.findall(r"[\d,]+", line)] for line in lines]
    assert rows[-1][0] == 10
    for billions, groups, state, replicas_per_machine, machines, *machine_size in rows:
        assert groups * millions == billions * 1000
        assert state == round(billions * 1e9 * stated("N bytes a file") / 2**30)
        assert machines <= MEMBERS_MAX
        assert replicas_per_machine == math.ceil(3 * groups / machines)
        assert machine_size == [2 * replicas_per_machine, memory * replicas_per_machine, disk * replicas_per_machine]


def test_the_helm_defaults_match_the_first_row_of_the_sizing_table() -> None:
    meta = yaml.safe_load((ROOT / "packaging/helm/keelfs/values.yaml").read_text())["meta"]
    assert [gibibytes(meta["resources"]["requests"]["memory"]), gibibytes(meta["storage"]["size"])] == ROWS[0][2::2]
    assert meta["replicas"] == stated(r"up to 1,000 \| N voters")
