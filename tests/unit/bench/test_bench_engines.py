"""The benchmark of the metadata servers alone."""

from __future__ import annotations

import pytest

from bench.engine import main


@pytest.mark.soak
def test_a_second_run_finds_no_store_of_the_first(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.argv", ["engine", "--nodes=3", "--repeat=1", "--creates=200", f"--data={tmp_path}"])
    assert (main(), main()) == (0, 0)
