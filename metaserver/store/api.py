"""The server's interface to the store: an ordered map that also records the log index it has reached.

`index_applied` is in memory and advances with every entry. `index_durable` is the index whose state survives a power loss
without the log.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from keelfs.core.chain import DIGEST_BYTES
from keelfs.core.txn import WriteTxn
from keelfs.metaserver.store.overlay import Change
from keelfs.metaserver.store.pairs import Pair
from keelfs.metaserver.store.view import View


class Incoming(Protocol):
    """Another state that is being received beside the current one. Use it in a worker thread."""

    @property
    def adopted(self) -> bool:
        """Whether it has replaced the old state. If `adopt` failed after that, it is unknown which of them a restart finds."""

    def add(self, run: list[Pair], /) -> None:
        """Add pairs in ascending order, after the earlier ones. Raises StoreFull, StoreError."""

    def add_copy(self, file: Iterable[bytes], changes: Iterable[list[Change]], /) -> None:
        """Take an LMDB file and apply changes to it. This replaces `add`. Raises StoreFull, StoreError, ValueError."""

    def get(self, key: bytes, /) -> bytes | None:
        """A value that was received, before `finish`. Raises StoreError."""

    def finish(self) -> None:
        """Complete the state and make it durable. Raises StoreFull, StoreError."""

    def discard(self) -> None:
        """Remove everything received. Raises nothing; does nothing after `adopt`."""


class Store(WriteTxn, Protocol):
    @property
    def index_applied(self) -> int:
        """The index of the last entry whose effects are in the map."""

    @property
    def index_durable(self) -> int:
        """The index up to which the map is on disk."""

    @property
    def digest(self) -> bytes:
        """The chain digest at `index_applied` (chain.py); durable together with the index."""

    def mark_applied(self, index: int, /) -> None:
        """Assign the writes since the last call to the entries up to `index`, and add them to the digest. The index never goes
        back.

        Writes that are not marked do not become durable: they belong to an entry that could not be applied completely.
        """

    @property
    def writes(self) -> Sequence[bytes]:
        """The writes since the last `mark_applied`, as chain.py lists them. Do not keep them."""

    def take_back(self) -> list[bytes]:
        """Undo the writes since the last `mark_applied`, and return them as chain.py lists them. Ends open scans."""

    def skip(self, index: int, /) -> None:
        """Advance past entries that wrote nothing and are not in the digest. Raises RuntimeError when something was written."""

    def view(self) -> View:
        """The state at `index_applied`, for another thread (view.py). It must be closed. Raises RuntimeError in the middle of
        an entry."""

    def receive(self, index: int, digest: bytes, /) -> Incoming:
        """Start receiving the state of `index`. One at a time. Raises ValueError when the index would go back, StoreError."""

    def adopt(self, incoming: Incoming, /) -> None:
        """Replace this state with `incoming`, which must be finished. `index_applied` and `index_durable` become its index, and
        views end. A crash at any moment leaves one state or the other. Bound methods stay valid, scans do not.

        No checkpoint or entry may be in progress. After StoreError, `incoming.adopted` says whether the state was replaced.
        """

    def full_scan(self) -> Iterator[tuple[bytes, bytes]]:
        """All pairs in key order as of the call, unaffected by later writes."""

    def close(self) -> None:
        """Close the files. Changes that are not durable are only in the log."""


def check_applied(current: int, index: int) -> None:
    if index < current:
        raise ValueError(f"applied index goes back from {current} to {index}")


def check_digest(digest: bytes) -> None:
    if len(digest) != DIGEST_BYTES:
        raise ValueError(f"a digest has {DIGEST_BYTES} bytes, not {len(digest)}")
