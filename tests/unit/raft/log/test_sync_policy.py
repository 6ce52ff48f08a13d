"""Syncs run on the event loop while the disk is fast, and in a thread otherwise."""

from __future__ import annotations

from keelfs.raft.log.sync_policy import AdaptivePolicy

FAST, SLOW = 0.0002, 0.005


def after(*syncs: tuple[float, int]) -> AdaptivePolicy:
    policy = AdaptivePolicy()
    for seconds, count in syncs:
        for _ in range(count):
            policy.observe(seconds)
    return policy


def test_syncs_run_in_a_thread_until_the_disk_has_proved_fast() -> None:
    assert not AdaptivePolicy().inline(100)
    assert after((FAST, 50)).inline(100)


def test_log_syncs_run_in_a_thread_only_while_the_disk_is_slow() -> None:
    assert not after((FAST, 50), (SLOW, 5)).inline(100)
    assert after((FAST, 50), (SLOW, 5), (FAST, 50)).inline(100)


def test_one_slow_sync_does_not_move_syncs_to_the_thread() -> None:
    assert after((FAST, 50), (SLOW, 1)).inline(100)


def test_the_sync_policy_keeps_its_mode_while_latency_is_between_the_two_thresholds() -> None:
    assert after((FAST, 50), (0.00085, 200)).inline(100)
    assert not after((SLOW, 50), (0.00085, 200)).inline(100)


def test_large_batches_are_never_synced_on_the_event_loop() -> None:
    assert not after((FAST, 50)).inline(1 << 20)


def test_an_idle_loop_runs_moderately_slow_small_syncs_inline() -> None:
    policy = after((0.003, 100))
    assert policy.inline(100, idle=True)
    assert not policy.inline(100)
    assert not policy.inline(1 << 20, idle=True)
    assert not after((0.01, 100)).inline(100, idle=True)
