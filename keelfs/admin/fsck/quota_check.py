"""Compares every account with a recount: the rules of docs/internals/invariants.md about accounts, on the state at one index.

Works on its own copy of the state, like `keelfs fsck`, so the server is not affected.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from keelfs.admin.fsck.source import LiveCluster
from keelfs.admin.fsck.temporary_files import TemporaryFiles
from keelfs.admin_client import AdminClient, admin
from keelfs.base.forked import Processes, Progress, silent
from keelfs.core import keys
from keelfs.core.invariants import State, accounts, volumes

#: The rule in `volumes` about the usage of a volume.
_LEDGERS: Final = 14


@dataclass(frozen=True, slots=True)
class QuotaRecount:
    """A recount of all accounts. `wrong` describes each wrong one, with its value and the recount."""

    index: int
    accounts: int
    wrong: tuple[str, ...]

    def describe(self) -> dict[str, Any]:
        """The recount as JSON (schema in docs/reference/json.md)."""
        return {"index": self.index, "accounts": self.accounts, "wrong": list(self.wrong)}


def recount(client: AdminClient, progress: Progress = silent) -> QuotaRecount:
    """Recount all accounts of a cluster. `progress` counts bytes. Raises ClientError."""
    found = [_recount_group(group, progress) for group in client.each_group().values()]
    return QuotaRecount(
        found[0].index, sum(one.accounts for one in found), tuple([text for one in found for text in one.wrong])
    )


def _recount_group(client: AdminClient, progress: Progress) -> QuotaRecount:
    with LiveCluster(client, admin).view(progress) as view:
        view.require_whole()
        state = State(view.txn, TemporaryFiles(Processes()))
        found = [*accounts.check(state), *(one for one in volumes.check(state) if one.number == _LEDGERS)]
        count = sum(state.count[prefix] for prefix in (keys.TREE, keys.OWNER, keys.LEDGER))
        return QuotaRecount(view.index, count, tuple(map(str, found)))
