"""The benchmark of listings, in a tiny run."""

from __future__ import annotations

import pytest

from bench import listings


@pytest.mark.full
def test_a_tiny_run_of_the_listings_benchmark_succeeds() -> None:
    assert listings.main(["--keys=4000", "--rounds=2"]) == 0
