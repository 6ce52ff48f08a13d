"""Where syncs run: on the loop while the disk is fast, beside it when it is not."""

from __future__ import annotations

from keelfs.raft.log.sync_policy import AdaptivePolicy

FAST, SLOW = 0.0002, 0.005


def after(*syncs: tuple[float, int]) -> AdaptivePolicy:
    policy = AdaptivePolicy()
    for seconds, count in syncs:
        for _ in range(count):
            policy.observe(seconds)
    return policy


def test_it_starts_in_the_thread_until_the_disk_has_shown_itself() -> None:
    assert not AdaptivePolicy().inline(100)
    assert after((FAST, 50)).inline(100)


def test_a_slow_disk_moves_the_syncs_to_the_thread_and_a_fast_one_back() -> None:
    assert not after((FAST, 50), (SLOW, 5)).inline(100)
    assert after((FAST, 50), (SLOW, 5), (FAST, 50)).inline(100)


def test_one_hiccup_changes_nothing() -> None:
    assert after((FAST, 50), (SLOW, 1)).inline(100)


def test_between_the_thresholds_it_stays_where_it_is() -> None:
    assert after((FAST, 50), (0.00085, 200)).inline(100)
    assert not after((SLOW, 50), (0.00085, 200)).inline(100)


def test_large_batches_never_run_on_the_loop() -> None:
    assert not after((FAST, 50)).inline(1 << 20)


def test_an_idle_loop_takes_longer_syncs_but_not_slow_or_large_ones() -> None:
    policy = after((0.003, 100))
    assert policy.inline(100, idle=True)
    assert not policy.inline(100)
    assert not policy.inline(1 << 20, idle=True)
    assert not after((0.01, 100)).inline(100, idle=True)
