"""State image transfer (Raft section 7): an image is offered, pulled piece by piece, and installed once.

The tests use one node and fake image files.
"""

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
from tests.unit.raft.node_harness import TIMING, Lab, item, membership_of
from tests.unit.raft.raft_log_harness import OPTIONS

CONTENT = bytes(range(250))
META = ImageMeta(100, 3, len(CONTENT), b"checksum")


# -- the leader ------------------------------------------------------------------------------------------------------------


def leader_with_trimmed_log(flow: Flow | None = None) -> Lab:
    """Return a leader whose log begins after entry 100, and to which n3 has reported only 5 entries."""
    lab = Lab(3, 3, base=(100, 3), applied=100, flow=flow)
    term = lab.elect()
    lab.ack("n2")
    lab.receive("n3", AppendReply(term, False, 5, 0))
    lab.sent.clear()
    return lab


def test_a_follower_behind_the_start_of_the_log_is_offered_an_image() -> None:
    lab = leader_with_trimmed_log()
    lab.pass_time(0.2)
    assert lab.images.request_count > 0
    assert lab.all(ImageOffer) == []
    lab.images.meta, lab.images.content = META, CONTENT
    lab.pass_time(0.2)
    assert lab.all(ImageOffer) == [ImageOffer(lab.node.term, 100, 3, 250, b"checksum")]
    assert lab.all(ImageOffer, "n2") == []


def test_an_image_older_than_the_start_of_the_log_is_not_offered() -> None:
    lab = leader_with_trimmed_log()
    lab.images.meta = ImageMeta(99, 3, 10, b"old")
    lab.pass_time(0.2)
    assert lab.all(ImageOffer) == []
    assert lab.images.request_count > 0


def test_heartbeats_during_an_image_offer_are_accepted_whatever_the_log_of_the_follower_holds() -> None:
    """Their previous index and term are (0, 0), so the follower acknowledges only what it knows to be committed."""
    lab = leader_with_trimmed_log()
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


def test_the_leader_sends_the_image_piece_at_the_requested_offset() -> None:
    lab = leader_with_trimmed_log(Flow(image_piece_bytes=100))
    lab.images.meta, lab.images.content = META, CONTENT
    term = lab.node.term
    for offset in (0, 100, 200, 50):
        piece = lab.ask("n3", ImagePull(term, 100, 3, offset), ImagePiece)
        assert piece == ImagePiece(term, 100, 3, offset, CONTENT[offset : offset + 100])


@pytest.mark.parametrize("pull", [(99, 3), (100, 2), (7, 7)])
def test_a_pull_for_an_unavailable_image_gets_an_empty_piece(pull: tuple[int, int]) -> None:
    lab = leader_with_trimmed_log()
    lab.images.meta = META
    assert lab.ask("n3", ImagePull(lab.node.term, *pull, 0), ImagePiece).data == b""
    assert lab.receive("n3", ImagePull(lab.node.term - 1, 100, 3, 0)) == []
    assert lab.receive("n9", ImagePull(lab.node.term, 100, 3, 0)) == []


def test_an_offer_is_not_repeated_while_the_image_is_being_pulled() -> None:
    """Every offer that is answered starts a stream of pieces."""
    lab = leader_with_trimmed_log(Flow(image_piece_bytes=10))
    lab.images.meta, lab.images.content = META, CONTENT
    lab.pass_time(0.2)
    assert len(lab.all(ImageOffer)) == 1
    lab.pass_time(3.0, lambda: lab.receive("n3", ImagePull(lab.node.term, 100, 3, 10)))
    assert len(lab.all(ImageOffer)) == 1
    lab.pass_time(1.3, lambda: lab.ack("n2", "n3", match=5))  # n3 stops pulling, as if a message was lost
    assert len(lab.all(ImageOffer)) == 2


def test_log_replication_resumes_after_the_image_is_installed() -> None:
    lab = leader_with_trimmed_log()
    lab.images.meta, lab.images.content = META, CONTENT
    lab.pass_time(0.2)
    lab.receive("n3", ImagePull(lab.node.term, 100, 3, 250))
    assert lab.node.peers["n3"].match == 100
    assert [entry.index for entry in lab.last(Append, "n3").entries] == [101, 102, 103]


def test_a_learner_is_not_promoted_before_it_has_installed_its_image() -> None:
    """Otherwise nothing could be committed until the installation ends."""
    lab = Lab(3, voters="n1", learners="n2", base=(100, 3), applied=100)
    lab.elect()
    lab.node.change(lambda members: membership.promote(members, "n2"), "early")
    assert "has not installed its state image" in str(lab.events.results["early"])


class Joining:
    """n3 needs a state image, while n1 and n2 commit an entry every few seconds and trim their logs at once."""

    def __init__(self, flow: Flow | None = None) -> None:
        self.lab = lab = Lab(3, options=OPTIONS, base=(100, 3), applied=100, flow=flow or Flow(image_piece_bytes=10))
        self.term = lab.elect()
        lab.ack("n2")
        lab.receive("n3", AppendReply(self.term, False, 5, 0))
        self.free_bytes = math.inf
        self.write(2, self.answer)
        assert lab.images.request_count
        self.index = lab.node.handed_index  # the index of the state image

    def write(self, steps: int, n3_action: Callable[[], object]) -> None:
        """Run `steps` steps of 5 s each. A step calls `n3_action`, commits one entry and trims the log."""
        lab = self.lab
        for _ in range(steps):
            lab.now += 5
            n3_action()
            lab.node.propose(b"x" * 300, object())
            lab.flush()
            lab.ack("n2")
            lab.apply_all()
            lab.node.trim(lab.node.handed_index, self.free_bytes)

    def answer(self) -> None:
        self.lab.ack("n3", match=0)

    def finish_image(self) -> None:
        self.lab.images.meta = ImageMeta(self.index, self.term, len(CONTENT), b"c")
        self.lab.images.content, self.lab.images.request_count = CONTENT, 0

    def pull(self, offset: int) -> None:
        self.lab.receive("n3", ImagePull(self.term, self.index, self.term, offset))

    @property
    def is_log_retained(self) -> bool:
        return self.lab.raft_log.base_index <= self.index


def test_a_new_node_catches_up_with_one_image_however_long_each_phase_takes(caplog: pytest.LogCaptureFixture) -> None:
    scene = Joining()
    lab, offsets = scene.lab, iter(range(0, len(CONTENT), 10))
    scene.write(30, scene.answer)  # the leader creates the state image
    scene.finish_image()
    scene.write(25, lambda: scene.pull(next(offsets)))
    scene.write(30, scene.answer)  # n3 installs the image
    assert scene.is_log_retained
    scene.pull(len(CONTENT))
    peer = lab.node.peers["n3"]
    while peer.catch_up is not None:
        scene.write(1, lambda: lab.ack("n3", match=min(peer.match + 3, lab.raft_log.last_index)))
        assert lab.raft_log.base_index <= peer.match
        if peer.match >= lab.raft_log.last_index - 1:
            lab.ack("n3")
            lab.node.trim(lab.node.handed_index)
    scene.write(30, lambda: None)
    assert lab.raft_log.base_index > peer.match  # the log is no longer retained for n3
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


def test_the_log_is_not_retained_for_a_node_that_caught_up_and_then_left() -> None:
    scene = Joining()
    scene.finish_image()
    scene.pull(len(CONTENT))
    scene.lab.ack("n3")
    scene.write(6, lambda: None)
    assert not scene.is_log_retained


@pytest.mark.parametrize("phase", ["made", "pulled", "installed", "continued"])
def test_the_log_is_not_kept_for_a_node_that_has_stalled(phase: str, caplog: pytest.LogCaptureFixture) -> None:
    scene = Joining()
    if phase != "made":
        scene.finish_image()
        scene.write(1, lambda: scene.pull({"pulled": 0, "installed": 240, "continued": 250}[phase]))
    n3_action = scene.answer if phase in ("pulled", "continued") else lambda: None  # in these phases, replies are not progress
    scene.write(11, n3_action)
    assert scene.is_log_retained
    scene.write(4, n3_action)
    assert not scene.is_log_retained
    assert "the log is no longer kept for n3: it has made no progress for 60 s" in caplog.text
    scene.write(3, lambda: scene.lab.receive("n3", AppendReply(scene.term, False, 5, 0)))
    assert caplog.text.count("a state image for n3 became outdated") == 1


def test_no_image_is_made_for_a_node_that_is_silent() -> None:
    scene = Joining()
    scene.write(15, lambda: None)
    scene.lab.images.request_count = 0
    scene.write(15, lambda: None)
    assert not scene.lab.images.request_count


@pytest.mark.parametrize("limit", ["size", "disk"])
def test_a_stuck_image_installation_does_not_fill_the_leaders_disk(limit: str, caplog: pytest.LogCaptureFixture) -> None:
    scene = Joining(Flow(catch_up_bytes=10_000) if limit == "size" else Flow())
    scene.free_bytes = 10_000 if limit == "disk" else math.inf
    scene.finish_image()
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


def receive_image(lab: Lab) -> None:
    """Deliver the whole image, so that its installation begins."""
    pulls = offered(lab)
    while pulls:
        pulls = piece(lab, pulls[0].offset)
    assert lab.images.installs == [META]


def test_7_a_follower_pulls_piece_after_piece_and_installs_once() -> None:
    lab = Lab(1, 1)
    assert offered(lab) == [ImagePull(4, 100, 3, 0)]
    assert piece(lab, 0) == [ImagePull(4, 100, 3, 100)]
    assert piece(lab, 100) == [ImagePull(4, 100, 3, 200)]
    assert piece(lab, 200) == []
    assert lab.images.installs == [META]
    assert lab.images.incoming[META] == CONTENT
    assert offered(lab) == []  # the installation is still running
    assert piece(lab, 200) == []
    assert lab.images.installs == [META]
    assert lab.node.commit_index == 0  # E21: a state image by itself commits nothing
    lab.node.installed(META, membership_of("n1 n2 n4"), b"digest")
    lab.flush()
    assert lab.last(ImagePull) == ImagePull(4, 100, 3, 250)
    assert (lab.node.commit_index, lab.node.handed_index, lab.raft_log.base_index, lab.raft_log.last_index) == (100,) * 4
    assert lab.node.members == lab.events.memberships[-1] == membership_of("n1 n2 n4")
    assert lab.node.agreement.newest == (100, b"digest")
    assert lab.events.indexes == []
    assert lab.ask("n2", Append(4, 100, 3, 101, 0, (item(101, 4),)), AppendReply).match == 101
    assert lab.events.indexes == [101]


def test_a_duplicate_image_piece_does_not_request_the_next_piece_twice() -> None:
    lab = Lab(1)
    offered(lab)
    assert len(piece(lab, 0)) == 1
    assert piece(lab, 0) == []
    assert len(piece(lab, 100)) == 1
    assert piece(lab, 100) == []
    assert lab.images.installs == []


def test_an_interrupted_image_transfer_resumes_at_its_offset() -> None:
    lab = Lab(1)
    offered(lab)
    piece(lab, 0)
    assert offered(lab) == [ImagePull(4, 100, 3, 100)]


def test_an_offer_of_another_image_restarts_the_transfer() -> None:
    lab = Lab(1)
    offered(lab)
    piece(lab, 0)
    other = ImageMeta(200, 4, 50, b"other")
    assert offered(lab, other) == [ImagePull(4, 200, 4, 0)]
    assert piece(lab, 100) == []  # a piece of the first image
    assert lab.images.installs == []


def test_an_empty_piece_aborts_the_image_transfer() -> None:
    lab = Lab(1)
    offered(lab)
    assert lab.receive("n2", ImagePiece(4, 100, 3, 0, b"")) == []
    assert piece(lab, 0) == []
    assert offered(lab) == [ImagePull(4, 100, 3, 0)]


@pytest.mark.parametrize("commit", [100, 101])
def test_a_follower_that_has_committed_the_index_of_the_image_skips_the_transfer(commit: int) -> None:
    lab = Lab(*[3] * 101, applied=99)
    lab.follow("n2", 4, commit)
    assert offered(lab) == [ImagePull(4, 100, 3, 250)]
    assert lab.images.incoming == {}
    assert lab.images.installs == []


@pytest.mark.parametrize(
    ("term", "sender"),
    [(3, "n2"), (4, "n3")],
)
def test_state_image_messages_are_accepted_only_from_the_current_leader(term: int, sender: str) -> None:
    lab = Lab(1)
    lab.follow("n2", 4)
    if sender == "n2":
        assert lab.receive(sender, ImageOffer(term, 100, 3, 250, b"c")) == []
    offered(lab)
    assert lab.receive(sender, ImagePiece(term, 100, 3, 0, b"x")) == []
    assert lab.images.incoming[META] == b""


def test_an_image_overtaken_by_a_new_leaders_entries_is_not_installed() -> None:
    """The log and the state have passed the image during its transfer, so installing it would move the state back."""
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


def test_an_image_overtaken_by_the_same_leaders_entries_is_not_installed() -> None:
    lab = Lab(*[1] * 5)
    offered(lab)
    piece(lab, 0)
    piece(lab, 100)
    lab.receive("n2", Append(4, 5, 1, 120, 0, tuple(item(index, 3) for index in range(6, 121))))
    assert piece(lab, 200) == [ImagePull(4, 100, 3, 250)]
    assert lab.images.installs == []


def test_an_image_is_installed_only_after_the_delivered_entries_are_applied() -> None:
    lab = Lab(*[1] * 5)
    lab.follow("n2", 4, commit=5)
    pulls = offered(lab)
    while pulls:
        pulls = piece(lab, pulls[0].offset)
    assert lab.images.installs == []
    # The reply to the next offer must not claim that the image is installed, or the leader would never offer it again.
    assert offered(lab) == []
    lab.apply_all()
    assert offered(lab) == []
    assert lab.images.installs == [META]


def test_during_an_installation_entries_are_logged_but_not_applied() -> None:
    lab = Lab(*[1] * 5)
    receive_image(lab)
    lab.receive("n2", Append(4, 5, 1, 120, 0, tuple(item(index, 3) for index in range(6, 121))))
    assert lab.node.commit_index == 120
    assert lab.events.indexes == []
    lab.node.installed(META, membership_of("n1 n2 n3"), b"digest")
    lab.flush()
    assert lab.events.indexes == list(range(101, 121))  # the entries after the image stayed in the log
    assert lab.raft_log.last_index == 120


def test_unflushed_entries_that_follow_the_image_survive_its_installation() -> None:
    """The next flush acknowledges these entries, so they must still be in the log."""
    lab = Lab(*[1] * 5)
    receive_image(lab)
    lab.receive("n2", Append(4, 5, 1, 0, 0, tuple(item(index, 3) for index in range(6, 121))), flush=False)
    lab.node.installed(META, membership_of("n1 n2 n3"), b"digest")
    lab.flush()
    assert lab.last(AppendReply).match == 120 == lab.raft_log.durable_index


def test_unflushed_entries_that_conflict_with_the_image_are_not_acknowledged() -> None:
    """No leader that offers this image would send such entries, but a node must never acknowledge entries that it lacks."""
    lab = Lab(*[1] * 5)
    receive_image(lab)
    lab.receive("n2", Append(4, 5, 1, 0, 0, tuple(item(index, 2) for index in range(6, 121))), flush=False)
    lab.node.installed(META, membership_of("n1 n2 n3"), b"digest")
    lab.flush()
    assert all(reply.match <= lab.raft_log.durable_index for reply in lab.all(AppendReply))


def test_after_a_failed_installation_the_old_log_is_applied_and_the_image_is_retried() -> None:
    lab = Lab(*[1] * 5)
    receive_image(lab)
    lab.node.install_failed()
    lab.receive("n2", lab.heartbeat(4, 5))
    assert lab.events.indexes == [1, 2, 3, 4, 5]
    lab.apply_all()
    assert offered(lab) == []  # the fake still has the whole image, so there is nothing to pull
    assert lab.images.installs == [META, META]


def test_old_entries_are_not_applied_over_an_image_if_the_log_reset_hits_a_full_disk() -> None:
    """The state already comes from the image, so no entry of the old log may reach the state machine."""
    lab = Lab(*[1] * 5)
    receive_image(lab)
    lab.disk.plan(1, Fault.NO_SPACE)
    lab.node.installed(META, membership_of("n1 n2 n3"), b"digest")
    lab.receive("n2", lab.heartbeat(4, 5))
    lab.flush()
    assert lab.node.handed_index == 100
    assert lab.events.indexes == []
    assert lab.last(ImagePull) == ImagePull(4, 100, 3, 250)


def test_no_space_for_an_image_does_not_stop_the_node() -> None:
    lab = Lab(1)
    lab.images.fails = OSError(errno.ENOSPC, "full")
    assert offered(lab) == []
    assert not lab.events.halts
    lab.images.fails = None
    assert offered(lab) == [ImagePull(4, 100, 3, 0)]
    lab.images.fails = OSError(errno.ENOSPC, "full")
    assert piece(lab, 0) == []
    assert not lab.events.halts
    lab.images.fails = None
    lab.pass_time(TIMING.heartbeat_s)
    assert offered(lab) == [ImagePull(4, 100, 3, 0)]
