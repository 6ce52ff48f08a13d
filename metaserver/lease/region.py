"""The part of a volume that a tenant's request concerns. The request does not wait for leaseholders outside it."""

from __future__ import annotations

from collections.abc import Collection

from keelfs.core.errors import CorruptState
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn


class Region:
    """The directories `tops` and everything below them, regardless of permissions.

    Results are cached, so the object is valid only until the state changes.
    """

    def __init__(self, txn: ReadTxn, tops: Collection[int]) -> None:
        self._txn = txn
        self._tops = tops
        self._inside = dict.fromkeys(tops, True)

    def contains(self, directory: int) -> bool:
        """Whether a directory is in the region.

        A removed or damaged directory counts as inside, because a needless recall is harmless.
        """
        visited, inside = [], False
        try:
            for ino, account in quotas.above(self._txn, directory):
                visited.append(ino)
                if (cached := self._inside.get(ino, self._inside.get(account.parent))) is not None:
                    inside = cached
                    break
        except CorruptState:
            return True
        self._inside.update(dict.fromkeys(visited, inside))
        return inside

    def overlaps(self, top: int) -> bool:
        """Whether the tree at `top` has a directory in the region."""
        return self.contains(top) or any(map(Region(self._txn, (top,)).contains, self._tops))
