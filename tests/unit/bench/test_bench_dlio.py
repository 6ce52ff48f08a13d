"""The search for the number of accelerators, and the table of `bench.dlio`."""

from __future__ import annotations

import pytest

from bench.dlio.__main__ import most_accelerators, table
from bench.dlio.workloads import TRAININGS, Epoch
from bench.programs import BenchError
from bench.recording import DOCUMENT


@pytest.mark.parametrize("fed", [10, 7])
def test_the_count_is_one_that_an_epoch_kept_busy(fed):
    count, epoch = most_accelerators(lambda count: Epoch(min(1, fed / count), 1000), 100)
    assert 0.9 <= epoch.utilization == fed / count < 0.95


def test_there_is_no_count_if_the_accelerators_always_wait():
    with pytest.raises(BenchError, match="90% busy"):
        most_accelerators(lambda _: Epoch(0.89, 1000), 100)


def test_earlier_rows_stay_only_under_the_same_conditions():
    earlier = table(["| a | 1 |", "| b | 2 |"], "12 cores")
    assert table(["| a | 3 |"], "12 cores", earlier) == table(["| a | 3 |", "| b | 2 |"], "12 cores")
    assert "| b |" not in table(["| a | 3 |"], "2 cores", earlier)


def test_the_document_states_what_an_accelerator_reads():
    for one in TRAININGS:
        assert f"| {one.title} | {one.h100_bytes_per_s / 1e6:,.0f} MB/s | {one.files} files" in DOCUMENT.read_text()
