"""Compares every account with a recount, by checking the account invariants (docs/internals/invariants.md) at one index.

Works on its own copy of the state, like `keelfs fsck`, so the server is not affected.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from keelfs.admin.fsck.source import LiveCluster
from keelfs.admin.fsck.temporary_files import TemporaryFiles
from keelfs.base.forked import Processes, Progress, silent
from keelfs.core import keys
from keelfs.core.invariants import State, accounts, volumes
from keelfs.rpc.admin_client import AdminClient, admin

#: The number of the invariant in `volumes` that covers a volume's usage.
_LEDGER_INVARIANT: Final = 14


@dataclass(frozen=True, slots=True)
class QuotaRecount:
    """A recount of all accounts. `wrong` describes each incorrect account, with its stored and its recounted usage."""

    index: int
    accounts: int
    wrong: tuple[str, ...]

    def describe(self) -> dict[str, Any]:
        """Return the recount as JSON (schema in docs/reference/json.md)."""
        return {"index": self.index, "accounts": self.accounts, "wrong": list(self.wrong)}


def recount(client: AdminClient, progress: Progress = silent) -> QuotaRecount:
    """Recount all accounts of a cluster. `progress` counts bytes. Raises ClientError."""
    recounts = [_recount_group(group, progress) for group in client.each_group().values()]
    return QuotaRecount(
        recounts[0].index,
        sum(group.accounts for group in recounts),
        tuple([text for group in recounts for text in group.wrong]),
    )


def _recount_group(client: AdminClient, progress: Progress) -> QuotaRecount:
    with LiveCluster(client, admin).view(progress) as view:
        view.require_whole()
        state = State(view.txn, TemporaryFiles(Processes()))
        violations = [
            *accounts.check(state),
            *(violation for violation in volumes.check(state) if violation.number == _LEDGER_INVARIANT),
        ]
        count = sum(state.count[prefix] for prefix in (keys.TREE, keys.OWNER, keys.LEDGER))
        return QuotaRecount(view.index, count, tuple(map(str, violations)))
