"""The table of worst inputs, and the meter that it relies on."""

from __future__ import annotations

from contextlib import closing
from unittest import mock

import pytest

from bench.worst.__main__ import measure
from bench.worst.inputs import Inputs
from bench.worst.leader import running_leader
from bench.worst.table import WITHOUT_ROW, WORST, names
from keelfs.core import model
from keelfs.core.lock import locks


def test_every_operation_and_admin_call_has_a_worst_case_benchmark_or_an_exemption():
    assert sorted(names()) == sorted([*WORST, *[name for group in WITHOUT_ROW.values() for name in group]])


@pytest.mark.full
def test_the_worst_case_benchmark_measures_every_input(tmp_path):
    with (
        running_leader(tmp_path) as leader,
        # The inputs take their sizes from these limits. The server is another process, and keeps the real ones.
        mock.patch.multiple(model, EXTENTS_MAX=64, CHUNK_SLICES_MAX=16, XATTRS_MAX=16, XATTRS_BYTES_MAX=16 << 10),
        mock.patch.multiple(locks, HELD_MAX=32, WAITERS_MAX=16),
        closing(Inputs(leader, depth=130, links=300, chunks=64)) as inputs,
    ):
        steps = dict(measure(inputs))
    assert len(steps) == len(set(WORST.values()))
    assert all(0 < step.unpaused_s <= step.longest_s for step in steps.values())
