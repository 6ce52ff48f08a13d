"""The parts of `make bench` that need no mount."""

from __future__ import annotations

import pytest

from bench.__main__ import main


@pytest.mark.soak
def test_a_second_run_finds_no_store_of_the_first(tmp_path):
    words = ["cluster", "--rounds=1", "--scale=0.01", f"--home={tmp_path}/home", f"--results={tmp_path}/results"]
    assert (main(words), main(words)) == (0, 0)
