"""Computes digests of key ranges at given log indexes, for comparing replicas.

A *marker* is a log entry that names a range: a number of keys after a given key. Ranges keep each digest short, so that it does
not pin LMDB's pages for long, however large the state is. A marker without a valid range means the whole state.

Applying a marker creates a *mark*: a view of the state at that index, and later its digest. A worker thread computes the
digests one after the other, and the last MARKS_MAX results are kept. At most WAITING_MAX views wait at once, because each holds
memory and pages. When there are more (several comparisons at once, or a replay of old markers), the oldest are dropped, and
requests for them fail. Requests may also wait for up to MARKS_MAX future indexes. Beyond that, the requests for the highest
index fail.

Everything runs on the event loop, except the computation of digests.
"""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from keelfs.base.tasks import BackgroundTasks
from keelfs.metaserver.store import state_stream
from keelfs.metaserver.store.errors import StoreError
from keelfs.metaserver.store.overlay import GROUP_BYTES
from keelfs.metaserver.store.pairs import Pair
from keelfs.metaserver.store.view import View

MARKS_MAX: Final = 16
WAITING_MAX: Final = 3
RANGE_KEYS: Final = 100_000

_RANGE: Final = struct.Struct(">6s?I")  # the magic, whether it is periodic, the number of keys; the start key follows
_MAGIC: Final = b"range:"


class KeyRange(NamedTuple):
    after: bytes
    is_periodic: bool = False  # the nodes report their digests to the leader
    keys: int | None = None  # the maximum number of keys; `encode` always writes RANGE_KEYS


def encode(key_range: KeyRange) -> bytes:
    """Encode a range as the payload of a marker."""
    return _RANGE.pack(_MAGIC, key_range.is_periodic, RANGE_KEYS) + key_range.after


def decode(payload: bytes) -> KeyRange:
    """Decode the range in a marker's payload. An invalid payload means the whole state."""
    if not payload.startswith(_MAGIC) or len(payload) < _RANGE.size:
        return KeyRange(b"")
    _, is_periodic, keys = _RANGE.unpack_from(payload)
    return KeyRange(payload[_RANGE.size :], is_periodic, keys)


def redact_key(key: bytes) -> bytes:
    """The part of a key that operators and logs may see: its kind and its number, but no file name."""
    return key[:GROUP_BYTES]


@dataclass(frozen=True, slots=True)
class StateDigest:
    """The digests of a range's pairs (`state`, state_stream.py), and of all changes up to `index` (`chain`, chain.py)."""

    index: int
    state: bytes
    chain: bytes
    keys: int
    end: bytes  # the last key; empty if the range reaches the end of the state


@dataclass(slots=True)
class _Mark:
    key_range: KeyRange = field(init=False)  # set when the mark's index is reached
    done: asyncio.Event = field(default_factory=asyncio.Event)
    digest: StateDigest | None = None
    reason: str = ""

    def settle(self, digest: StateDigest | None, reason: str = "") -> None:
        if not self.done.is_set():
            self.digest, self.reason = digest, reason
            self.done.set()


class Marks:
    def __init__(self) -> None:
        self._marks: dict[int, _Mark] = {}
        self._expected: dict[int, _Mark] = {}  # requested indexes that are not reached yet
        self._waiting: deque[View] = deque()
        self._current: View | None = None
        self._computing = BackgroundTasks()

    def add(self, view: View, key_range: KeyRange) -> None:
        """Compute the digest of a range of `view` when its turn comes, then close the view."""
        self.fail_unmarked(view.index - 1)
        mark = self._marks.get(view.index)
        if mark is not None and (mark.done.is_set() or any(view.index == other.index for other in self._views())):
            view.close()
            return
        self._reach(view.index).key_range = key_range
        self._waiting.append(view)
        if len(self._waiting) > WAITING_MAX:
            self._give_up(self._waiting.popleft(), "too many newer markers followed")
        if not self._computing.is_busy:
            self._computing.start(self._run(), "marks")

    def refuse(self, index: int, reason: str) -> None:
        """Record that there is no digest of the state at `index`."""
        self._reach(index).settle(None, reason)

    async def digest(self, index: int, index_applied: int) -> StateDigest:
        """Wait until the mark at `index` is reached and computed, and return its digest.

        Raises LookupError if that index was not marked, or its digest has failed or was dropped.
        """
        mark = self._marks.get(index)
        if mark is None:
            if index <= index_applied:
                raise LookupError(f"the state at {index} was not marked, or its mark has expired")
            mark = self._expected.setdefault(index, _Mark())
            if len(self._expected) > MARKS_MAX:
                self._expected.pop(max(self._expected)).settle(None, "too many requests wait for earlier indexes")
        await mark.done.wait()
        if mark.digest is None:
            raise LookupError(f"there is no digest of the state at {index}: {mark.reason}")
        return mark.digest

    def end_of(self, index: int) -> bytes:
        """The last key of the range at this mark; empty if it is not known."""
        mark = self._marks.get(index)
        return mark.digest.end if mark is not None and mark.digest is not None else b""

    def fail_unmarked(self, index: int) -> None:
        """Fail the requests for unmarked indexes up to `index`, which can no longer be marked."""
        for expected_index in [expected_index for expected_index in self._expected if expected_index <= index]:
            self._expected.pop(expected_index).settle(None, "that index has no marker")

    async def close(self) -> None:
        """Cancel everything in progress."""
        while self._waiting:
            self._give_up(self._waiting.popleft(), "the server is stopping")
        if self._current is not None:
            self._current.close()
        await self._computing.wait()
        for mark in (*self._marks.values(), *self._expected.values()):
            mark.settle(None, "the server is stopping")

    async def _run(self) -> None:
        while self._waiting:
            view = self._current = self._waiting.popleft()
            try:
                digest = await asyncio.to_thread(digest_of, view, self._marks[view.index].key_range)
            except StoreError as error:
                self._give_up(view, str(error))
            except Exception as error:  # fail only the requests for this digest; nothing else depends on it
                self._give_up(view, f"{type(error).__name__}: {error}")
            else:
                self._settle(view, digest)
            finally:
                view.close()
                self._current = None

    def _views(self) -> list[View]:
        return [*self._waiting, self._current] if self._current is not None else list(self._waiting)

    def _give_up(self, view: View, reason: str) -> None:
        view.close()
        self._settle(view, None, reason)

    def _settle(self, view: View, digest: StateDigest | None, reason: str = "") -> None:
        mark = self._marks.get(view.index)
        if mark is not None:
            mark.settle(digest, reason)

    def _reach(self, index: int) -> _Mark:
        mark = self._marks.setdefault(index, self._expected.pop(index, _Mark()))
        if len(self._marks) > MARKS_MAX:
            self._marks.pop(min(self._marks)).settle(None, "too many newer markers followed")
        return mark


def digest_of(view: View, key_range: KeyRange) -> StateDigest:
    """Digest a range of keys. Blocks."""
    last = b""

    def pairs() -> Iterator[Pair]:
        nonlocal last
        for pair in view.pairs(key_range.after, key_range.keys):
            last = pair[0]
            yield pair

    state, keys = state_stream.digest_of(pairs())
    return StateDigest(view.index, state, view.digest, keys, last if keys == key_range.keys else b"")
