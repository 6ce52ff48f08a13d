"""Limits each caller's share of the admin port's connections, calls and buffers.

An identity's tokens are counted separately from its certificate. Otherwise an administrator's token could lock the
administrator out. Given the limit per identity:

- a single token may use half of the limit;
- all tokens of one identity together may use the whole limit;
- the tokens of all identities together may use NAMES times the limit.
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
        """Add `amount` to the caller's usage. A negative amount releases usage."""
        for account in accounts_of(caller):
            adjust(self._used, account, amount)

    def has_room(self, caller: RemoteCaller, amount: int, per_name: int) -> bool:
        """Whether the caller may use `amount` more, if each identity is limited to `per_name`."""
        return all(self._used[account] + amount <= factor * per_name for account, factor in accounts_of(caller).items())


def accounts_of(caller: RemoteCaller) -> dict[object, float]:
    """Return the accounts that a caller is charged to, each with its limit as a multiple of the limit per identity."""
    if caller.token is None:
        return {caller.name: 1}
    return {("tokens",): NAMES, ("tokens", caller.name): 1, ("tokens", caller.name, owner_of(caller)): 0.5}
