"""What garbage collection needs of the metadata, fetched from a node and checked to be whole."""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

from keelfs.base.errors import ClientError
from keelfs.objects.garbage import Needed, SliceSet

if TYPE_CHECKING:
    from collections.abc import Iterable

    from keelfs.protos import admin_pb2


def needed(pieces: Iterable[admin_pb2.SlicesInUsePiece]) -> Needed:
    """Merge all parts of the answer. Raises ClientError if one is missing, because its objects would look like garbage."""
    used, doomed = SliceSet(), SliceSet()
    leased: list[tuple[int, int]] = []
    state: tuple[int, int] | None = None
    ended = False
    for piece in pieces:
        if ended or state not in (None, (piece.index, piece.next_slice)) or len(piece.leased) % 2:
            raise ClientError("the server's answer is inconsistent; nothing was removed")
        state, ended = (piece.index, piece.next_slice), piece.end
        used.update(piece.used)
        doomed.update(piece.doomed)
        leased += list(pairwise(piece.leased))[::2]
    if state is None or not ended:
        raise ClientError("the server's answer ended early; nothing was removed. Try again")
    return Needed(used, doomed, sorted(leased), state[1])
