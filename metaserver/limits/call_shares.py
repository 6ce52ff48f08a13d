"""How callers share the admin port's connections, calls and buffers.

A name's tokens count apart from its certificate, or an administrator's token could lock the administrator out. One token may
take half of what its name's tokens may. The tokens of all names together get as much as NAMES names.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from keelfs.base.counts import adjust
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.limits.owners import owner_of

NAMES: Final = 4


class CallShares:
    """Counts the use of one resource."""

    def __init__(self) -> None:
        self._used: Counter[object] = Counter()

    def __bool__(self) -> bool:
        return bool(self._used)

    def add(self, caller: RemoteCaller, amount: int) -> None:
        """Count more, or with a negative amount less."""
        for account in accounts_of(caller):
            adjust(self._used, account, amount)

    def has_room(self, caller: RemoteCaller, amount: int, per_name: int) -> bool:
        """Whether the caller may take so much more."""
        return all(self._used[account] + amount <= part * per_name for account, part in accounts_of(caller).items())


def accounts_of(caller: RemoteCaller) -> dict[object, float]:
    """The accounts in which a caller counts, each with its limit as a multiple of a name's."""
    if caller.token is None:
        return {caller.name: 1}
    return {("tokens",): NAMES, ("tokens", caller.name): 1, ("tokens", caller.name, owner_of(caller)): 0.5}
