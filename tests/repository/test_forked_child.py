"""A forked child is independent of what its pytest worker ran before, and reports why it failed."""

from __future__ import annotations

import os

import grpc
import pytest

from tests.kit.forks import Fork


def test_a_forked_child_has_one_thread_although_a_grpc_channel_is_open() -> None:
    """With more threads, unshare(2) refuses a new user namespace."""
    with grpc.insecure_channel("127.0.0.1:1"):
        assert Fork(lambda: len(os.listdir("/proc/self/task"))).result() == 1


def test_a_failing_child_prints_its_traceback(capfd: pytest.CaptureFixture[str]) -> None:
    assert Fork(lambda: 1 / 0).wait() == (1, None)
    assert "ZeroDivisionError" in capfd.readouterr().err
