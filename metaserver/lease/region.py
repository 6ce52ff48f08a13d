"""The part of a volume that a tenant's request concerns. Leaseholders elsewhere are neither asked nor awaited."""

from __future__ import annotations

from collections.abc import Collection

from keelfs.core.errors import CorruptState
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn


class Region:
    """The directories `tops` and all below them, regardless of permissions. Valid for one state only."""

    def __init__(self, txn: ReadTxn, tops: Collection[int]) -> None:
        self._txn = txn
        self._tops = tops
        self._inside = dict.fromkeys(tops, True)

    def contains(self, directory: int) -> bool:
        """Whether a directory is in the region. True also if it is gone or damaged: a needless recall loses nothing."""
        passed, inside = [], False
        try:
            for ino, account in quotas.above(self._txn, directory):
                passed.append(ino)
                if (known := self._inside.get(ino, self._inside.get(account.parent))) is not None:
                    inside = known
                    break
        except CorruptState:
            return True
        self._inside.update(dict.fromkeys(passed, inside))
        return inside

    def overlaps(self, top: int) -> bool:
        """Whether the tree at `top` has a directory in the region."""
        return self.contains(top) or any(map(Region(self._txn, (top,)).contains, self._tops))
