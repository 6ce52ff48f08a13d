"""The benchmark of the Meta service, in a tiny run."""

from __future__ import annotations

import pytest

from bench import grpc_calls


@pytest.mark.full
def test_the_grpc_benchmark_prints_a_row_for_each_call(capsys: pytest.CaptureFixture[str]) -> None:
    assert grpc_calls.main(["--seconds=0", "--in-flight=64"]) == 0
    assert capsys.readouterr().out.count("\n| `") == 4 * 3
