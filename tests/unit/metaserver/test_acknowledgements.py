"""acknowledgements.py: which answers wait, for whom, and how long."""

from __future__ import annotations

from keelfs.metaserver.session.acknowledgements import Acknowledgements
from keelfs.metaserver.session.endings import IGNORES_INVALIDATIONS
from keelfs.metaserver.session.streams import Stream
from tests.kit.servers.bare_stream import bare_stream


class Scene:
    def __init__(self) -> None:
        self.now_s = 100.0
        self.table = Acknowledgements(lambda: self.now_s, lambda stream: stream.end(IGNORES_INVALIDATIONS))
        self.answered: list[int] = []

    def stream(self, *, acknowledges: bool = True) -> Stream:
        stream = bare_stream()
        stream.acknowledges = acknowledges
        stream.lease_ends_s = self.now_s + 5
        return stream

    def change(self, seq: int, *streams: Stream) -> None:
        """An applied change of session 1 that these streams are told of, and its answer."""
        for stream in streams:
            stream.notify_inode(seq, False)
        self.table.notified(1, seq, streams)
        self.table.answer(1, seq, lambda: self.answered.append(seq))


def test_a_change_that_concerns_no_other_mount_is_answered_at_once() -> None:
    scene = Scene()
    scene.change(1)
    scene.change(2, scene.stream(acknowledges=False))
    assert scene.answered == [1, 2]


def test_an_answer_waits_for_every_mount_that_was_notified() -> None:
    scene = Scene()
    one, two = scene.stream(), scene.stream()
    scene.change(1, one, two)
    scene.change(2, two)
    scene.table.acknowledge(one, 1)
    assert not scene.answered
    scene.table.acknowledge(two, 1)  # both changes are in its first frame
    assert scene.answered == [1, 2]
    assert not scene.table.unfinished


def test_a_number_acknowledges_all_frames_up_to_it_and_none_after_it() -> None:
    scene = Scene()
    stream = scene.stream()
    for seq in (1, 2, 3):
        scene.change(seq, stream)
        stream.gather()
    scene.table.acknowledge(stream, 2)
    assert scene.answered == [1, 2]


def test_an_acknowledgement_may_come_before_the_result() -> None:
    scene = Scene()
    stream = scene.stream()
    scene.table.notified(1, 1, [stream])
    scene.table.acknowledge(stream, 1)
    scene.table.answer(1, 1, lambda: scene.answered.append(1))
    assert scene.answered == [1]


def test_nothing_remains_of_changes_that_nobody_here_asked_for() -> None:
    """Those of a source, at its mirror, and those whose callers were told that the outcome is unknown."""
    scene = Scene()
    stream = scene.stream()
    for seq in range(1, 4):
        scene.table.notified(1, seq, [stream])
    assert scene.table.unfinished == 3
    scene.table.acknowledge(stream, 1)
    assert scene.table.unfinished == 0


def test_a_silent_mount_delays_others_for_one_lease_and_loses_its_stream() -> None:
    scene = Scene()
    frozen, well = scene.stream(), scene.stream()
    scene.change(1, frozen, well)
    scene.table.acknowledge(well, 1)
    scene.now_s += 4.9
    scene.table.look()
    assert not scene.answered
    scene.now_s += 0.2
    scene.table.look()
    assert scene.answered == [1]
    assert (frozen.ending, well.ending) == (IGNORES_INVALIDATIONS, None)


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
    stream.lease_ends_s += 0.25
    scene.change(2, stream)
    scene.now_s += 5
    assert scene.table.look() == 0.25
    assert scene.answered == [1]
