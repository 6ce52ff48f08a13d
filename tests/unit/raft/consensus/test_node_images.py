"""Images between nodes (Raft section 7): offered, pulled piece by piece, installed once. One node, the files are played."""

from __future__ import annotations

import errno
import logging
import math
from collections.abc import Callable

import pytest

from keelfs.raft import membership
from keelfs.raft.consensus.messages import Append, AppendReply, ImageMeta, ImageOffer, ImagePiece, ImagePull
from keelfs.raft.consensus.timing import Flow
from keelfs.raft.consensus.upstream import FOLLOWER
from tests.kit.servers.faulty_disk import Fault
from tests.unit.raft.node_harness import TIMING, Lab, item, seats
from tests.unit.raft.raft_log_harness import OPTIONS

CONTENT = bytes(range(250))
META = ImageMeta(100, 3, len(CONTENT), b"checksum")


# -- the leader ------------------------------------------------------------------------------------------------------------


def leader_of_a_late_log(flow: Flow | None = None) -> Lab:
    """Its log begins after entry 100; n3 says that it has 5 entries."""
    lab = Lab(3, 3, base=(100, 3), applied=100, flow=flow)
    term = lab.elect()
    lab.ack("n2")
    lab.receive("n3", AppendReply(term, False, 5, 0))
    lab.sent.clear()
    return lab


def test_who_is_behind_the_log_gets_an_image() -> None:
    lab = leader_of_a_late_log()
    lab.pass_time(0.2)
    assert lab.images.wanted > 0
    assert lab.all(ImageOffer) == []
    lab.images.meta, lab.images.content = META, CONTENT
    lab.pass_time(0.2)
    assert lab.all(ImageOffer) == [ImageOffer(lab.node.term, 100, 3, 250, b"checksum")]
    assert lab.all(ImageOffer, "n2") == []


def test_an_image_of_before_the_log_is_of_no_use() -> None:
    lab = leader_of_a_late_log()
    lab.images.meta = ImageMeta(99, 3, 10, b"old")
    lab.pass_time(0.2)
    assert lab.all(ImageOffer) == []
    assert lab.images.wanted > 0


def test_heartbeats_go_on_while_an_image_is_offered_and_fit_any_log() -> None:
    """What they say before the log begins is (0, 0): acknowledged up to what the follower knows to be committed."""
    lab = leader_of_a_late_log()
    lab.images.meta = META
    lab.pass_time(1.0, lambda: lab.ack("n2"))
    beats = lab.all(Append, "n3")
    assert len(beats) >= 5
    assert {(beat.prev_index, beat.prev_term, beat.entries) for beat in beats} == {(0, 0, ())}
    lab.ack("n3", match=0)
    lab.pass_time(3.0, lambda: lab.ack("n3", match=0))  # it answers, so it counts for CheckQuorum
    assert lab.node.role != FOLLOWER
    assert lab.node.peers["n3"].next <= 100
    follower = Lab(1, 1, 1)
    assert follower.ask("n2", Append(4, 0, 0, 103, 7), AppendReply) == AppendReply(4, True, 0, 7)
    assert follower.node.commit_index == 0


def test_pieces_are_what_is_asked_for() -> None:
    lab = leader_of_a_late_log(Flow(image_piece_bytes=100))
    lab.images.meta, lab.images.content = META, CONTENT
    term = lab.node.term
    for offset in (0, 100, 200, 50):
        piece = lab.ask("n3", ImagePull(term, 100, 3, offset), ImagePiece)
        assert piece == ImagePiece(term, 100, 3, offset, CONTENT[offset : offset + 100])


@pytest.mark.parametrize("pull", [(99, 3), (100, 2), (7, 7)])
def test_an_image_that_is_not_here_any_more_is_answered_with_nothing(pull: tuple[int, int]) -> None:
    lab = leader_of_a_late_log()
    lab.images.meta = META
    assert lab.ask("n3", ImagePull(lab.node.term, *pull, 0), ImagePiece).data == b""
    assert lab.receive("n3", ImagePull(lab.node.term - 1, 100, 3, 0)) == []
    assert lab.receive("n9", ImagePull(lab.node.term, 100, 3, 0)) == []


def test_an_offer_is_not_repeated_while_it_is_pulled() -> None:
    """Every offer that is answered starts a stream of pieces."""
    lab = leader_of_a_late_log(Flow(image_piece_bytes=10))
    lab.images.meta, lab.images.content = META, CONTENT
    lab.pass_time(0.2)
    assert len(lab.all(ImageOffer)) == 1
    lab.pass_time(3.0, lambda: lab.receive("n3", ImagePull(lab.node.term, 100, 3, 10)))
    assert len(lab.all(ImageOffer)) == 1
    lab.pass_time(1.3, lambda: lab.ack("n2", "n3", match=5))  # it pulls no more: something was lost
    assert len(lab.all(ImageOffer)) == 2


def test_after_the_image_the_log_goes_on() -> None:
    lab = leader_of_a_late_log()
    lab.images.meta, lab.images.content = META, CONTENT
    lab.pass_time(0.2)
    lab.receive("n3", ImagePull(lab.node.term, 100, 3, 250))
    assert lab.node.peers["n3"].match == 100
    assert [entry.index for entry in lab.last(Append, "n3").entries] == [101, 102, 103]


def test_a_learner_gets_no_vote_before_it_has_its_image() -> None:
    """Nothing would be committed meanwhile."""
    lab = Lab(3, voters="n1", learners="n2", base=(100, 3), applied=100)
    lab.elect()
    lab.node.change(lambda members: membership.promote(members, "n2"), "early")
    assert "has not installed its state image" in str(lab.told.results["early"])


class Joining:
    """n3 needs a state image, while n1 and n2 commit an entry every few seconds and trim their logs at once."""

    def __init__(self, flow: Flow | None = None) -> None:
        self.lab = lab = Lab(3, options=OPTIONS, base=(100, 3), applied=100, flow=flow or Flow(image_piece_bytes=10))
        self.term = lab.elect()
        lab.ack("n2")
        lab.receive("n3", AppendReply(self.term, False, 5, 0))
        self.free_bytes = math.inf
        self.write(2, self.answer)
        assert lab.images.wanted
        self.index = lab.node.handed_index  # the state image's

    def write(self, steps: int, n3: Callable[[], object]) -> None:
        """Each step takes 5 s."""
        lab = self.lab
        for _ in range(steps):
            lab.now += 5
            n3()
            lab.node.propose(b"x" * 300, object())
            lab.flush()
            lab.ack("n2")
            lab.apply_all()
            lab.node.trim(lab.node.handed_index, self.free_bytes)

    def answer(self) -> None:
        self.lab.ack("n3", match=0)

    def made(self) -> None:
        self.lab.images.meta = ImageMeta(self.index, self.term, len(CONTENT), b"c")
        self.lab.images.content, self.lab.images.wanted = CONTENT, 0

    def pull(self, offset: int) -> None:
        self.lab.receive("n3", ImagePull(self.term, self.index, self.term, offset))

    @property
    def is_kept(self) -> bool:
        return self.lab.raft_log.base_index <= self.index


def test_a_new_node_catches_up_with_one_image_however_long_each_phase_takes(caplog: pytest.LogCaptureFixture) -> None:
    scene = Joining()
    lab, offsets = scene.lab, iter(range(0, len(CONTENT), 10))
    scene.write(30, scene.answer)  # the state image is made
    scene.made()
    scene.write(25, lambda: scene.pull(next(offsets)))
    scene.write(30, scene.answer)  # it is installed
    assert scene.is_kept
    scene.pull(len(CONTENT))
    peer = lab.node.peers["n3"]
    while peer.catch_up is not None:
        scene.write(1, lambda: lab.ack("n3", match=min(peer.match + 3, lab.raft_log.last_index)))
        assert lab.raft_log.base_index <= peer.match
        if peer.match >= lab.raft_log.last_index - 1:
            lab.ack("n3")
            lab.node.trim(lab.node.handed_index)
    scene.write(30, lambda: None)
    assert lab.raft_log.base_index > peer.match  # it is a follower like any other now
    assert not [one for one in caplog.records if one.levelno >= logging.WARNING]


def test_the_log_is_not_kept_for_a_node_that_has_caught_up_and_leaves_before_the_next_trim() -> None:
    scene = Joining()
    scene.made()
    scene.pull(len(CONTENT))
    scene.lab.ack("n3")
    scene.write(6, lambda: None)
    assert not scene.is_kept


@pytest.mark.parametrize("phase", ["made", "pulled", "installed", "continued"])
def test_the_log_is_not_kept_for_a_node_that_has_stalled(phase: str, caplog: pytest.LogCaptureFixture) -> None:
    scene = Joining()
    if phase != "made":
        scene.made()
        scene.write(1, lambda: scene.pull({"pulled": 0, "installed": 240, "continued": 250}[phase]))
    n3 = scene.answer if phase in ("pulled", "continued") else lambda: None  # there, answers alone are no progress
    scene.write(11, n3)
    assert scene.is_kept
    scene.write(4, n3)
    assert not scene.is_kept
    assert "the log is no longer kept for n3: it has made no progress for 60 s" in caplog.text
    scene.write(3, lambda: scene.lab.receive("n3", AppendReply(scene.term, False, 5, 0)))
    assert caplog.text.count("a state image for n3 was in vain") == 1


def test_no_image_is_made_for_a_node_that_is_silent() -> None:
    scene = Joining()
    scene.write(15, lambda: None)
    scene.lab.images.wanted = 0
    scene.write(15, lambda: None)
    assert not scene.lab.images.wanted


@pytest.mark.parametrize("limit", ["size", "disk"])
def test_a_node_that_never_ends_its_installation_does_not_fill_the_disk(limit: str, caplog: pytest.LogCaptureFixture) -> None:
    scene = Joining(Flow(catch_up_bytes=10_000) if limit == "size" else Flow())
    scene.free_bytes = 10_000 if limit == "disk" else math.inf
    scene.made()
    scene.pull(0)
    for _ in range(100):
        scene.write(1, scene.answer)
        assert scene.lab.raft_log.size_bytes <= 10_000
    assert "above its limit or the free space" in caplog.text


# -- the follower ----------------------------------------------------------------------------------------------------------


def offered(lab: Lab, meta: ImageMeta = META, term: int = 4) -> list[ImagePull]:
    sent = lab.receive("n2", ImageOffer(term, meta.index, meta.term, meta.size, meta.checksum))
    return [message for name, message in sent if isinstance(message, ImagePull) and name == "n2"]


def piece(lab: Lab, offset: int, size: int = 100, meta: ImageMeta = META) -> list[ImagePull]:
    sent = lab.receive("n2", ImagePiece(4, meta.index, meta.term, offset, CONTENT[offset : offset + size]))
    return [message for _, message in sent if isinstance(message, ImagePull)]


def take(lab: Lab) -> None:
    """All of it comes; the installation has begun."""
    asked = offered(lab)
    while asked:
        asked = piece(lab, asked[0].offset)
    assert lab.images.installs == [META]


def test_7_a_follower_pulls_piece_after_piece_and_installs_once() -> None:
    lab = Lab(1, 1)
    assert offered(lab) == [ImagePull(4, 100, 3, 0)]
    assert piece(lab, 0) == [ImagePull(4, 100, 3, 100)]
    assert piece(lab, 100) == [ImagePull(4, 100, 3, 200)]
    assert piece(lab, 200) == []
    assert lab.images.installs == [META]
    assert lab.images.incoming[META] == CONTENT
    assert offered(lab) == []  # it is busy
    assert piece(lab, 200) == []
    assert lab.images.installs == [META]
    assert lab.node.commit_index == 0  # E21: a state image by itself commits nothing
    lab.node.installed(META, seats("n1 n2 n4"), b"digest")
    lab.flush()
    assert lab.last(ImagePull) == ImagePull(4, 100, 3, 250)
    assert (lab.node.commit_index, lab.node.handed_index, lab.raft_log.base_index, lab.raft_log.last_index) == (100,) * 4
    assert lab.node.members == lab.told.memberships[-1] == seats("n1 n2 n4")
    assert lab.node.agreement.newest == (100, b"digest")
    assert lab.told.indexes == []
    assert lab.ask("n2", Append(4, 100, 3, 101, 0, (item(101, 4),)), AppendReply).match == 101
    assert lab.told.indexes == [101]


def test_a_piece_that_comes_twice_does_not_double_the_stream() -> None:
    lab = Lab(1)
    offered(lab)
    assert len(piece(lab, 0)) == 1
    assert piece(lab, 0) == []
    assert len(piece(lab, 100)) == 1
    assert piece(lab, 100) == []
    assert lab.images.installs == []


def test_a_transfer_that_broke_off_goes_on_where_it_was() -> None:
    lab = Lab(1)
    offered(lab)
    piece(lab, 0)
    assert offered(lab) == [ImagePull(4, 100, 3, 100)]


def test_another_image_begins_anew() -> None:
    lab = Lab(1)
    offered(lab)
    piece(lab, 0)
    other = ImageMeta(200, 4, 50, b"other")
    assert offered(lab, other) == [ImagePull(4, 200, 4, 0)]
    assert piece(lab, 100) == []  # of the first
    assert lab.images.installs == []


def test_an_image_that_is_gone_is_waited_for_no_longer() -> None:
    lab = Lab(1)
    offered(lab)
    assert lab.receive("n2", ImagePiece(4, 100, 3, 0, b"")) == []
    assert piece(lab, 0) == []
    assert offered(lab) == [ImagePull(4, 100, 3, 0)]


@pytest.mark.parametrize("commit", [100, 101])
def test_who_has_it_all_says_so(commit: int) -> None:
    lab = Lab(*[3] * 101, applied=99)
    lab.follow("n2", 4, commit)
    assert offered(lab) == [ImagePull(4, 100, 3, 250)]
    assert lab.images.incoming == {}
    assert lab.images.installs == []


@pytest.mark.parametrize(
    ("term", "sender"),
    [(3, "n2"), (4, "n3")],
)
def test_offers_and_pieces_of_who_does_not_lead_are_ignored(term: int, sender: str) -> None:
    lab = Lab(1)
    lab.follow("n2", 4)
    if sender == "n2":
        assert lab.receive(sender, ImageOffer(term, 100, 3, 250, b"c")) == []
    offered(lab)
    assert lab.receive(sender, ImagePiece(term, 100, 3, 0, b"x")) == []
    assert lab.images.incoming[META] == b""


def test_the_state_never_goes_back() -> None:
    """While the state image came in, another leader sent the entries: the log and the state have passed it."""
    lab = Lab(*[1] * 5)
    offered(lab)
    piece(lab, 0)
    entries = tuple(item(index, 3) for index in range(6, 121))
    lab.receive("n3", Append(5, 5, 1, 120, 0, entries))
    lab.apply_all()
    assert lab.node.handed_index == 120
    lab.receive("n3", ImageOffer(5, 100, 3, 250, b"checksum"))
    for offset in (100, 200):
        lab.receive("n3", ImagePiece(5, 100, 3, offset, CONTENT[offset : offset + 100]))
    assert lab.images.installs == []
    assert lab.last(ImagePull, "n3") == ImagePull(5, 100, 3, 250)


def test_the_state_never_goes_back_although_the_leader_stays() -> None:
    lab = Lab(*[1] * 5)
    offered(lab)
    piece(lab, 0)
    piece(lab, 100)
    lab.receive("n2", Append(4, 5, 1, 120, 0, tuple(item(index, 3) for index in range(6, 121))))
    assert piece(lab, 200) == [ImagePull(4, 100, 3, 250)]
    assert lab.images.installs == []


def test_what_was_handed_over_is_applied_before_the_state_is_replaced() -> None:
    lab = Lab(*[1] * 5)
    lab.follow("n2", 4, commit=5)
    asked = offered(lab)
    while asked:
        asked = piece(lab, asked[0].offset)
    assert lab.images.installs == []
    # The next offer must not be answered as if it were installed: the leader would take its word for it and never offer again.
    assert offered(lab) == []
    lab.apply_all()
    assert offered(lab) == []
    assert lab.images.installs == [META]


def test_while_it_is_installed_nothing_is_handed_over_and_entries_are_taken() -> None:
    lab = Lab(*[1] * 5)
    take(lab)
    lab.receive("n2", Append(4, 5, 1, 120, 0, tuple(item(index, 3) for index in range(6, 121))))
    assert lab.node.commit_index == 120
    assert lab.told.indexes == []
    lab.node.installed(META, seats("n1 n2 n3"), b"digest")
    lab.flush()
    assert lab.told.indexes == list(range(101, 121))  # what follows the state image stayed in the log
    assert lab.raft_log.last_index == 120


def test_entries_of_the_same_batch_stay_if_they_follow_the_image() -> None:
    """They are acknowledged in the flush that comes; what is acknowledged must be there."""
    lab = Lab(*[1] * 5)
    take(lab)
    lab.receive("n2", Append(4, 5, 1, 0, 0, tuple(item(index, 3) for index in range(6, 121))), flush=False)
    lab.node.installed(META, seats("n1 n2 n3"), b"digest")
    lab.flush()
    assert lab.last(AppendReply).match == 120 == lab.raft_log.durable_index


def test_entries_of_the_same_batch_that_contradict_the_image_are_not_acknowledged() -> None:
    """No leader that offers this state image sends them; but an acknowledgement is never of what is not there."""
    lab = Lab(*[1] * 5)
    take(lab)
    lab.receive("n2", Append(4, 5, 1, 0, 0, tuple(item(index, 2) for index in range(6, 121))), flush=False)
    lab.node.installed(META, seats("n1 n2 n3"), b"digest")
    lab.flush()
    assert all(reply.match <= lab.raft_log.durable_index for reply in lab.all(AppendReply))


def test_an_installation_that_failed_leaves_things_as_they_were() -> None:
    lab = Lab(*[1] * 5)
    take(lab)
    lab.node.install_failed()
    lab.receive("n2", lab.heartbeat(4, 5))
    assert lab.told.indexes == [1, 2, 3, 4, 5]
    assert offered(lab) == [] or lab.images.installs == [META, META]


def test_a_full_disk_while_the_log_is_to_follow_the_image() -> None:
    """The state is the state image's: nothing of the old log may be handed over until the log follows it."""
    lab = Lab(*[1] * 5)
    take(lab)
    lab.disk.plan(1, Fault.NO_SPACE)
    lab.node.installed(META, seats("n1 n2 n3"), b"digest")
    lab.receive("n2", lab.heartbeat(4, 5))
    lab.flush()
    assert lab.node.handed_index == 100
    assert lab.told.indexes == []
    assert lab.last(ImagePull) == ImagePull(4, 100, 3, 250)


def test_no_space_for_an_image_does_not_stop_the_node() -> None:
    lab = Lab(1)
    lab.images.fails = OSError(errno.ENOSPC, "full")
    assert offered(lab) == []
    assert not lab.told.halts
    lab.images.fails = None
    assert offered(lab) == [ImagePull(4, 100, 3, 0)]
    lab.images.fails = OSError(errno.ENOSPC, "full")
    assert piece(lab, 0) == []
    assert not lab.told.halts
    lab.images.fails = None
    lab.pass_time(TIMING.heartbeat_s)
    assert offered(lab) == [ImagePull(4, 100, 3, 0)]
