"""acknowledgements.py: which answers wait for which mounts, and for how long."""

from __future__ import annotations

import pytest

from keelfs.metaserver.session.acknowledgements import SLOW_S, TICK_S, Acknowledgements
from keelfs.metaserver.session.endings import IGNORES_INVALIDATIONS
from keelfs.metaserver.session.streams import Stream
from tests.kit.servers.bare_stream import bare_stream


class Scene:
    def __init__(self) -> None:
        self.now_s = 100.0
        self.table = Acknowledgements(lambda: self.now_s, lambda stream: stream.end(IGNORES_INVALIDATIONS), self._charge)
        self.charged_s = 0.0
        self.answered: list[int] = []

    def _charge(self, streams: list[Stream], seconds: float) -> None:
        self.charged_s += len(streams) * seconds

    def run(self, seconds: float, iteration_s: float = TICK_S) -> None:
        """Advance the clock by `seconds`, as on a server whose event loop takes `iteration_s` for each iteration."""
        for _ in range(round(seconds / iteration_s)):
            self.now_s += iteration_s
            self.table.check_deadlines()

    def stream(self, *, acknowledges: bool = True) -> Stream:
        stream = bare_stream()
        stream.acknowledges = acknowledges
        stream.lease_ends_s = self.now_s + 5
        return stream

    def change(self, seq: int, *streams: Stream) -> None:
        """Notify `streams` of an applied change of session 1, and queue its answer."""
        for stream in streams:
            stream.notify_inode(seq, False)
        self.table.add_change(1, seq, streams)
        self.table.answer(1, seq, lambda: self.answered.append(seq))


def test_a_change_that_concerns_no_other_mount_is_answered_at_once() -> None:
    scene = Scene()
    scene.change(1)
    scene.change(2, scene.stream(acknowledges=False))
    assert scene.answered == [1, 2]


def test_an_answer_waits_for_every_mount_that_was_notified() -> None:
    scene = Scene()
    first, second = scene.stream(), scene.stream()
    scene.change(1, first, second)
    scene.change(2, second)
    scene.table.acknowledge(first, 1)
    assert not scene.answered
    scene.table.acknowledge(second, 1)  # both changes are in its first frame
    assert scene.answered == [1, 2]
    assert not scene.table.unfinished


def test_an_acknowledgement_covers_all_earlier_frames_and_no_later_one() -> None:
    scene = Scene()
    stream = scene.stream()
    for seq in (1, 2, 3):
        scene.change(seq, stream)
        stream.gather()
    scene.table.acknowledge(stream, 2)
    assert scene.answered == [1, 2]


def test_a_change_is_answered_at_once_if_its_invalidation_is_already_acknowledged() -> None:
    scene = Scene()
    stream = scene.stream()
    scene.table.add_change(1, 1, [stream])
    scene.table.acknowledge(stream, 1)
    scene.table.answer(1, 1, lambda: scene.answered.append(1))
    assert scene.answered == [1]


def test_a_change_without_a_waiting_caller_is_forgotten_once_mounts_acknowledge_it() -> None:
    """These are a source's changes at its mirror, and changes whose callers were already told that the outcome is unknown."""
    scene = Scene()
    stream = scene.stream()
    for seq in range(1, 4):
        scene.table.add_change(1, seq, [stream])
    assert scene.table.unfinished == 3
    scene.table.acknowledge(stream, 1)
    assert scene.table.unfinished == 0


def test_a_silent_mount_delays_others_for_one_lease_and_loses_its_stream() -> None:
    scene = Scene()
    frozen, healthy = scene.stream(), scene.stream()
    scene.change(1, frozen, healthy)
    scene.table.acknowledge(healthy, 1)
    scene.run(4.9)
    assert not scene.answered
    scene.now_s += 0.2
    scene.table.check_deadlines()
    assert scene.answered == [1]
    assert (frozen.ending, healthy.ending) == (IGNORES_INVALIDATIONS, None)


def test_a_stream_that_ends_is_not_waited_for() -> None:
    scene = Scene()
    stream = scene.stream()
    scene.change(1, stream)
    scene.table.leave(stream)
    assert scene.answered == [1]


def test_a_mount_whose_lease_has_ended_is_not_waited_for() -> None:
    scene = Scene()
    stream = scene.stream()
    scene.now_s += 5
    scene.change(1, stream)
    assert scene.answered == [1]


def test_a_renewal_delays_only_the_changes_after_it() -> None:
    scene = Scene()
    stream = scene.stream()
    scene.change(1, stream)
    stream.lease_ends_s += TICK_S / 2
    scene.change(2, stream)
    scene.now_s += 5
    assert scene.table.check_deadlines() == TICK_S / 2
    assert scene.answered == [1]


@pytest.mark.parametrize(("iteration_s", "is_overloaded"), [(1.0, False), (6.0, False), (TICK_S, True)])
def test_a_mount_is_not_penalized_for_delays_caused_by_the_server(iteration_s: float, is_overloaded: bool) -> None:
    scene = Scene()
    scene.change(1, stream := scene.stream())
    scene.table.is_overloaded = lambda: is_overloaded
    scene.run(6, iteration_s)
    assert scene.answered == [1]  # the lease has expired nevertheless
    scene.table.acknowledge(stream, 1)
    is_overloaded = False
    scene.run(10)
    assert (stream.ending, scene.charged_s) == (None, 0)


def test_a_busy_server_still_disconnects_a_mount_that_ignores_invalidations() -> None:
    scene = Scene()
    scene.change(1, stream := scene.stream())
    scene.run(20, 4 * TICK_S)
    assert (stream.ending, scene.charged_s) == (IGNORES_INVALIDATIONS, 5 / 4 - SLOW_S)


def test_a_busy_proxy_confirms_only_the_mounts_that_answer_its_ping() -> None:
    scene = Scene()
    alive, silent = scene.stream(), scene.stream()
    scene.table.ping(alive, lambda: scene.answered.append(1))
    scene.table.ping(silent, lambda: scene.answered.append(2))
    scene.run(6, 1.0)
    scene.table.acknowledge(alive, 1)
    scene.run(5)
    assert (scene.answered, alive.ending, silent.ending) == ([1], None, IGNORES_INVALIDATIONS)
