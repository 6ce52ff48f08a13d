"""The state machine of the simulator: a few keys, exactly-once sessions, and a digest of everything that ever happened.

`step` defines the semantics of an operation on one key. The machine and the linearizability checker both use it, so they cannot
disagree. Values are immutable, and the machine uses neither a clock nor randomness.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Final, NamedTuple

Value = int | tuple[str, ...]
DIGEST_SIZE: Final = 16
EMPTY_DIGEST: Final = bytes(DIGEST_SIZE)


class Op(NamedTuple):
    """An operation on one key.

    "add" adds `a` to a number, "append" appends `a` to a list, "cas" sets a number to `b` if it equals `a`, and "read" returns
    the value.
    """

    kind: str
    key: str
    a: str = ""
    b: str = ""


class Command(NamedTuple):
    session: int
    seq: int  # per session, from 1; a session has one command in flight at a time
    op: Op
    padding: int = 0  # the number of filler bytes in the payload


def initial(key: str) -> Value:
    return () if key.startswith("list") else 0


def step(value: Value, op: Op) -> tuple[Value, Value]:
    """Return the value after `op`, and the answer for the client."""
    if op.kind == "read":
        return value, value
    if op.kind == "append":
        assert isinstance(value, tuple)
        longer = (*value, op.a)
        return longer, len(longer)
    assert isinstance(value, int)
    if op.kind == "add":
        return value + int(op.a), value + int(op.a)
    assert op.kind == "cas", op
    return (int(op.b), 1) if value == int(op.a) else (value, 0)


def encode(command: Command) -> bytes:
    session, seq, op, padding = command
    return "\t".join((str(session), str(seq), *op)).encode() + b"\n" + b"." * padding


def decode(payload: bytes) -> Command:
    text, _, padding = payload.partition(b"\n")
    session, seq, kind, key, a, b = text.decode().split("\t")
    return Command(int(session), int(seq), Op(kind, key, a, b), len(padding))


@dataclass
class Machine:
    """A key-value state machine that deduplicates commands by session and sequence number."""

    index: int = 0
    digest: bytes = EMPTY_DIGEST
    values: dict[str, Value] = field(default_factory=dict)
    sessions: dict[int, tuple[int, Value]] = field(default_factory=dict)
    remembers_sessions = True

    def apply(self, index: int, payload: bytes) -> tuple[Value, Command | None]:
        """Apply an entry and return (answer, command). The command is None if it was a duplicate and had no effect."""
        self._advance(index)
        command = decode(payload)
        last_seq, answer = self.sessions.get(command.session, (0, 0))
        effective = command.seq > last_seq or not self.remembers_sessions
        if effective:
            key = command.op.key
            self.values[key], answer = step(self.read(key), command.op)
            self.sessions[command.session] = (command.seq, answer)
        hasher = blake2b(self.digest, digest_size=DIGEST_SIZE)
        hasher.update(b"%d %d %r " % (index, effective, answer))
        hasher.update(payload)
        self.digest = hasher.digest()
        return answer, command if effective else None

    def skip(self, index: int) -> None:
        """Advance past an entry that is internal to Raft, without changing the digest."""
        self._advance(index)

    def read(self, key: str) -> Value:
        return self.values.get(key, initial(key))

    def dump(self) -> bytes:
        """Serialize the state. Equal states give equal bytes."""
        sessions = [[session, *last_result] for session, last_result in sorted(self.sessions.items())]
        return json.dumps([self.index, self.digest.hex(), sorted(self.values.items()), sessions]).encode()

    @classmethod
    def load(cls, data: bytes) -> Machine:
        index, digest, values, sessions = json.loads(data)

        def value(raw: int | list[str]) -> Value:
            return tuple(raw) if isinstance(raw, list) else raw

        return cls(
            index,
            bytes.fromhex(digest),
            {key: value(raw) for key, raw in values},
            {session: (seq, value(raw)) for session, seq, raw in sessions},
        )

    def _advance(self, index: int) -> None:
        if index != self.index + 1:
            raise AssertionError(f"entry {index} is applied to a state that has reached {self.index}")
        self.index = index
