"""Polling for the next request is bounded, and stops where it does not pay."""

from __future__ import annotations

from keelfs.fuseclient.kernel.polling import SKIPS_MAX, Poller

POLL = 10


class Device:
    """A read takes one unit of time."""

    def __init__(self) -> None:
        self.now = self.due = 0
        self.poller = Poller(self.read, POLL, lambda: self.now)

    def read(self) -> int | None:
        self.now += 1
        return 40 if self.now >= self.due else None

    def hits(self, requests: int, pause: int) -> int:
        """How many requests are found by polling if each comes after a pause."""
        found = 0
        for _ in range(requests):
            self.due = self.now + pause
            found += self.poller.poll() is not None
        return found


def test_a_slow_caller_costs_few_polls() -> None:
    device = Device()
    assert device.hits(1000, pause=POLL + 1) == 0
    assert device.now <= 30 * POLL


def test_polling_resumes_when_the_caller_is_fast_again() -> None:
    device = Device()
    device.hits(1000, pause=POLL + 1)
    assert device.hits(1000, pause=3) >= 1000 - SKIPS_MAX


def test_a_single_pause_skips_no_poll() -> None:
    device = Device()
    for _ in range(10):
        device.hits(1, pause=POLL + 1)
        assert device.hits(3, pause=3) == 3
