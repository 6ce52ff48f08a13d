"""The Alarm timer."""

from __future__ import annotations

from keelfs.base.clock import Alarm
from tests.kit.client.manual_threads import ManualClock


def test_an_alarm_keeps_its_deadline_unless_reset_and_never_fires_once_closed() -> None:
    clock, was_set = ManualClock(), []
    alarm = Alarm(lambda: was_set.append(alarm.is_set), clock)
    alarm.set(2)
    alarm.set(9)
    clock.advance(2)
    assert was_set == [False]
    alarm.set(1)
    alarm.reset(3)
    clock.advance(2)
    assert alarm.is_set
    alarm.close()
    alarm.set(1)
    clock.advance(9)
    assert was_set == [False]
