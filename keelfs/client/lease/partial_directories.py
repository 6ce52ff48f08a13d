"""Leased directories of which a mount has only some entries, because they are large.

The local state answers for a name only if it *knows* the name. That is true in three cases:

- The local state has the name's entry.
- The name is *resolved*: it was loaded or used by a change, so a missing entry means that the name does not exist.
- A Bloom filter of the directory's names rules the name out.

Reads of an unknown name go to the service, and a change loads the name first. Both wait until the journal is answered up to
`HeldDirectories.live_gate`, because after that no unanswered change involves an unknown name. Each load also brings a page of
names for the filter.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from keelfs.client.cache.name_filter import NameFilter
from keelfs.core import keys
from keelfs.core.txn import ReadTxn

#: Bounds on memory. A resolved name takes about 150 bytes, and a name in a filter up to 4 bytes.
RESOLVED_MAX: Final = 50_000
FILTERED_MAX: Final = 16 << 20
_EMPTY_FILTER: Final = 1 << 16  # an empty filter takes as much memory as this many names


@dataclass(slots=True, eq=False)
class UnloadedEntries:
    """Describes the entries of a partial directory that are not loaded.

    The filter `names` covers them up to the cookie `list_after`, or completely if that is None. `used` counts the entries that
    changes have used since the last load.
    """

    list_after: int | None
    names: NameFilter = field(default_factory=NameFilter)
    weight: int = _EMPTY_FILTER
    used: int = 0


class PartialDirectories:
    """The leased directories that are only partly loaded.

    `unloaded` describes each directory's missing entries. `resolved` has the (directory, name) pairs for which the local state
    is authoritative: without a local entry, the name does not exist. When names become unknown again, the set is replaced
    rather than cleared, which lets loads in flight detect that they are stale.
    """

    def __init__(self) -> None:
        self.unloaded: dict[int, UnloadedEntries] = {}
        self.resolved: set[tuple[int, bytes]] = set()
        self._weight = 0

    @property
    def is_full(self) -> bool:
        return self._weight > FILTERED_MAX

    def begin(self, ino: int, *, is_listed: bool) -> None:
        """Mark a directory as partial. `is_listed` means that the local state has had all its entries until now."""
        if ino not in self.unloaded:
            self.unloaded[ino] = UnloadedEntries(None if is_listed else 0)
            self._weight += _EMPTY_FILTER

    def end(self, ino: int) -> None:
        """Forget a directory whose lease has ended. This calls `forget_resolved`, whose rule for callers applies here too."""
        if (rest := self.unloaded.pop(ino, None)) is not None:
            self._weight -= rest.weight
            self.forget_resolved()

    def forget_resolved(self) -> None:
        """Forget which names were resolved.

        The caller must advance `gate` and `live_gate` of HeldDirectories, so that reads of these names wait for the journal.
        """
        self.resolved = set()

    def add_to_filter(self, ino: int, names: Sequence[bytes]) -> None:
        rest = self.unloaded[ino]
        for name in names:
            rest.names.add(name)
        rest.weight += len(names)
        self._weight += len(names)

    def is_absent(self, ino: int, name: bytes) -> bool:
        """Whether a name without a local entry certainly does not exist."""
        rest = self.unloaded.get(ino)
        return rest is None or (ino, name) in self.resolved or (rest.list_after is None and name not in rest.names)

    def unknown(self, txn: ReadTxn, names: list[tuple[int, bytes]]) -> list[tuple[int, bytes]]:
        """Return the names that must be loaded before a change can use them.

        Names that have a local entry are marked as resolved. The change may remove them, and a later load would otherwise bring
        them back.
        """
        missing = []
        for ino, name in names:
            if ino not in self.unloaded or (ino, name) in self.resolved:
                continue
            if txn.get(keys.dentry(ino, name)) is not None:
                self.resolved.add((ino, name))
                self.unloaded[ino].used += 1
            elif not self.is_absent(ino, name):
                missing.append((ino, name))
        return missing
