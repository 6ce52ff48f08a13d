"""The messages between the nodes of a cluster, as values. peer_wire.py encodes and decodes them.

Every message carries the sender's term (Raft, figure 2). Answers repeat what identifies the question, so that late, duplicate
or reordered answers are recognised. `Pre*` are the rounds of PreVote (thesis, section 9.6). State images are pulled: the leader
offers one, and the follower requests piece after piece, so the follower decides the speed, the order and where to resume.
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
    """Would you vote for me in `term`? Changes nothing on either side."""

    term: int
    last_index: int
    last_term: int


@dataclass(frozen=True, slots=True)
class PreVoteReply:
    """The answer to a PreVote. `term` repeats the question's term when granted, else it is the sender's."""

    term: int
    granted: bool


@dataclass(frozen=True, slots=True)
class Vote:
    """A request for a vote. `transfer`: the leader itself asked for this election, so leader stickiness does not apply."""

    term: int
    last_index: int
    last_term: int
    transfer: bool = False


@dataclass(frozen=True, slots=True)
class VoteReply:
    term: int
    granted: bool


@dataclass(slots=True)  # not frozen, which would take five times as long to make
class Append:
    """Entries after (`prev_index`, `prev_term`); without entries it is a heartbeat. `round` numbers the leader's read
    confirmations.
    """

    term: int
    prev_index: int
    prev_term: int
    commit: int
    round: int
    entries: tuple[LogEntry, ...] = ()


@dataclass(slots=True)
class AppendReply:
    """The answer to an Append. `success`: the log equals the leader's up to `match`, durably; otherwise the leader may try
    `match` next. `round`: the newest from the leader of `term`. `digest`: of the state at index `point`; none if that is 0."""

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
    """The leader's log no longer reaches back to the follower's position: it offers this state. `size` and `checksum` are the
    file's.
    """

    term: int
    index: int
    index_term: int
    size: int
    checksum: bytes


@dataclass(frozen=True, slots=True)
class ImagePull:
    """Request the piece at `offset` of the state image of (`index`, `index_term`). `offset` == size: it is installed."""

    term: int
    index: int
    index_term: int
    offset: int


@dataclass(frozen=True, slots=True)
class ImagePiece:
    """Bytes of the file. Empty: the sender no longer has that state image; wait for another offer."""

    term: int
    index: int
    index_term: int
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class DivergenceNotice:
    """A majority has another state than the receiver at `index`: the receiver must stop."""

    term: int
    index: int


@dataclass(frozen=True, slots=True)
class StateReport:
    """The digest of the sender's whole state at the marker `index`."""

    term: int
    index: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class Probe:
    """A voter tells another one its `strain` (fitness.py), and times the answer. Its term has no effect."""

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
