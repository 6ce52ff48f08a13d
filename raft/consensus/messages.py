"""The messages between the nodes of a cluster, as values. peer_wire.py encodes and decodes them.

Every message carries the sender's term (Raft, figure 2). Replies echo the fields that identify their request, so that late,
duplicate or reordered replies are recognized. The `Pre*` messages implement PreVote (thesis, section 9.6). State images are
pulled: the leader offers one, and the follower requests it piece by piece, so the follower decides the speed, the order and
where to resume.
"""

from __future__ import annotations

from dataclasses import dataclass

from keelfs.raft.log.record import LogEntry


@dataclass(frozen=True, slots=True)
class ImageMeta:
    """Identifies a state image file among peers. `checksum` covers the whole file."""

    index: int
    term: int
    size: int
    checksum: bytes


@dataclass(frozen=True, slots=True)
class PreVote:
    """Asks whether the receiver would vote for the sender in `term`. The receiver changes neither its term nor its vote."""

    term: int
    last_index: int
    last_term: int


@dataclass(frozen=True, slots=True)
class PreVoteReply:
    """The reply to a PreVote. `term` echoes the request's term if granted, and is the sender's own term otherwise."""

    term: int
    granted: bool


@dataclass(frozen=True, slots=True)
class Vote:
    """A request for a vote. `transfer` is set if the leader asked for this election, which overrides leader stickiness."""

    term: int
    last_index: int
    last_term: int
    transfer: bool = False


@dataclass(frozen=True, slots=True)
class VoteReply:
    term: int
    granted: bool


@dataclass(slots=True)  # not frozen, because that would make construction five times slower
class Append:
    """Raft's AppendEntries: the entries that follow (`prev_index`, `prev_term`), or a heartbeat if there are none.

    `round` is the number of the leader's latest read confirmation round.
    """

    term: int
    prev_index: int
    prev_term: int
    commit: int
    round: int
    entries: tuple[LogEntry, ...] = ()


@dataclass(slots=True)
class AppendReply:
    """The reply to an Append.

    If `success` is set, the follower's log is durable and matches the leader's up to `match`. Otherwise `match` is a hint: the
    leader should retry with the entries after it. `round` is the highest `Append.round` received in `term`. `point` is the
    follower's applied index, and `digest` is the chain digest of its state at that index. If `point` is 0, there is no digest.
    """

    term: int
    success: bool
    match: int
    round: int
    point: int = 0
    digest: bytes = b""


@dataclass(frozen=True, slots=True)
class TimeoutNow:
    """Leadership transfer (thesis, section 3.10): start an election at once."""

    term: int


@dataclass(frozen=True, slots=True)
class ReadIndex:
    """A follower asks which index its state must reach before it serves a read; `id` is chosen by the follower."""

    term: int
    id: int


@dataclass(frozen=True, slots=True)
class ReadIndexReply:
    """The leader's read index; 0 if the sender cannot tell (it no longer leads, or cannot reach a majority)."""

    term: int
    id: int
    index: int


@dataclass(frozen=True, slots=True)
class ImageOffer:
    """Offers a state image to a follower that needs entries which the leader has already trimmed.

    `size` and `checksum` describe the image file.
    """

    term: int
    index: int
    index_term: int
    size: int
    checksum: bytes


@dataclass(frozen=True, slots=True)
class ImagePull:
    """Requests the piece at `offset` of the state image for (`index`, `index_term`).

    An `offset` equal to the file's size reports that the image is installed.
    """

    term: int
    index: int
    index_term: int
    offset: int


@dataclass(frozen=True, slots=True)
class ImagePiece:
    """A piece of a state image file. Empty `data` means that the image is gone, and the follower must await a new offer."""

    term: int
    index: int
    index_term: int
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class DivergenceNotice:
    """Orders the receiver to stop, because its state at `index` differs from the majority's."""

    term: int
    index: int


@dataclass(frozen=True, slots=True)
class StateReport:
    """The digest of the sender's state at `index`, where a MARKER entry has asked all nodes to compute one."""

    term: int
    index: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class Probe:
    """Tells another voter how slow the sender is (`strain`, see fitness.py), and measures the round trip.

    Unlike in other messages, a higher `term` does not change the receiver's term.
    """

    term: int
    id: int
    strain: int


@dataclass(frozen=True, slots=True)
class ProbeReply:
    term: int
    id: int


Message = (
    PreVote
    | PreVoteReply
    | Vote
    | VoteReply
    | Append
    | AppendReply
    | TimeoutNow
    | ReadIndex
    | ReadIndexReply
    | ImageOffer
    | ImagePull
    | ImagePiece
    | DivergenceNotice
    | StateReport
    | Probe
    | ProbeReply
)
