"""Readers of the changelog, which keep a tree of names and a cursor, and nothing else. verbs/changelog.py drives them."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator, Sequence
from typing import Final

from keelfs.client.session.tls import ClientTlsFiles
from keelfs.protocol import cursors
from keelfs.protos import changelog_pb2
from keelfs.rpc.admin_client import AdminClient
from keelfs.rpc.changes import Change, Changes
from tests.kit.real.rebuilt_tree import RebuiltTree
from tests.system.whole.model import VOLUMES, Place, volume_of

_PATIENCE_S: Final = 180.0


def count_of(cursor: str) -> int:
    """Return the count of a cursor's position. Only the test's checks look into a cursor; to a reader it is opaque."""
    return cursors.decode(cursor).position.count


class _Client(AdminClient):
    """A client whose live streams end with the first heartbeat at or after the count `until`."""

    until = 0

    def watch(self, request: changelog_pb2.WatchRequest) -> Iterator[changelog_pb2.Changes]:
        for message in super().watch(request):
            yield message
            if message.up_to_date and not request.once and count_of(message.cursor) >= self.until:
                return


class Reader:
    """A reader of `place`, which is a volume's top or a directory. `cursor` must be from when the volume was empty.

    `moves` counts the volume's moves of which the reader has not been told. The methods that read raise WatchRefused.
    """

    def __init__(self, place: Place, cursor: str, tls: ClientTlsFiles) -> None:
        self.place, self.volume, self.cursor = place, volume_of(place), cursor
        self._path = "/".join(place.relative_to(VOLUMES[self.volume]).parts)
        self._tls = tls
        self._stream: tuple[_Client, Changes] | None = None
        self.tree = RebuiltTree(f"/{self._path}")
        self.moves = 0

    def __str__(self) -> str:
        return f"the reader of {self.volume}:/{self._path}"

    @property
    def is_connected(self) -> bool:
        return self._stream is not None

    def connect(self, addresses: Sequence[str], *, once: bool) -> None:
        """Start again from the cursor, at the first of these nodes that answers."""
        self.close()
        client = _Client(addresses, tls=self._tls)
        path = self._path.encode()
        changes = Changes(
            client, volume=self.volume, path=path, after=self.cursor, done=True, once=once, patience_s=_PATIENCE_S
        )
        self._stream = client, changes

    def stay(self) -> None:
        """Open the stream now, and leave it open until the next `read`."""
        assert self._stream is not None
        self._stream[1].start()

    def read(self, limit: int = sys.maxsize, until: int = 0) -> list[Change]:
        """Apply up to `limit` changes, disconnect, and return them. A live stream goes on at least to the count `until`."""
        assert self._stream is not None
        client, changes = self._stream
        client.until, applied = until, []
        try:
            for change in itertools.islice(changes, limit):
                assert change.uid is not None or change.op != "commit_slices", f"a write names no user: {change}"
                self.tree.apply(change)
                applied.append(change)
        finally:
            self.cursor = changes.cursor or self.cursor
            self.close()
        return applied

    def close(self) -> None:
        """Disconnect. This closes only the client, because after a failure another thread may still be reading."""
        if self._stream is not None:
            self._stream[0].close()
            self._stream = None
