"""The retry policy."""

from __future__ import annotations

import random

import pytest

from keelfs.base.retry import Backoff, RetryPolicy


@pytest.mark.parametrize(
    ("policy", "delays_s"),
    [
        (RetryPolicy(1, 5), [1, 2, 4, 5, 5]),
        (RetryPolicy(0.5, 8, growth=4), [0.5, 2, 8, 8, 8]),
        (RetryPolicy(1, 5, immediate=2), [0, 0, 1, 2, 4]),
    ],
)
def test_delays_grow_up_to_the_cap_and_start_again_after_a_reset(policy: RetryPolicy, delays_s: list[float]) -> None:
    backoff = Backoff(policy)
    for _ in range(2):
        assert [backoff.next() for _ in delays_s] == delays_s
        backoff.reset()


def test_the_retry_delay_does_not_overflow_after_many_failures() -> None:
    assert RetryPolicy(1, 5).delay_s(10**9) == 5


def test_jitter_only_shortens_delays_and_is_reproducible() -> None:
    first, second = (Backoff(RetryPolicy(4, 4, jitter=0.25), rng=random.Random(7)) for _ in range(2))
    delays_s = [first.next() for _ in range(200)]
    assert delays_s == [second.next() for _ in range(200)]
    assert 3 <= min(delays_s) < 3.1 < 3.9 < max(delays_s) <= 4


def test_a_retry_backoff_never_waits_past_the_deadline() -> None:
    now_s = 100.0
    backoff = Backoff(RetryPolicy(1, 60, deadline_s=10), clock=lambda: now_s)
    while not backoff.is_exhausted:
        now_s += backoff.next()
    assert (now_s, backoff.retries) == (107, 3)
    backoff.reset()
    assert not backoff.is_exhausted
