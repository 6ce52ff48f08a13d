"""How much a volume holds, for status, metrics and the history of its usage."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

from keelfs.core.errors import CorruptState
from keelfs.core.inode.usage import ledger
from keelfs.core.model import Usage, Volume
from keelfs.core.space import budgets, quotas
from keelfs.core.txn import ReadTxn


class VolumeUsage(NamedTuple):
    """A volume's usage. `used` counts against the capacity, as in df(1). `trash` includes trees that are being deleted."""

    used: Usage
    trash: Usage


def usage_of(txn: ReadTxn, volume: Volume) -> VolumeUsage | None:
    """A volume's usage; None if it is being destroyed or its ledger is damaged."""
    if volume.destroyed:
        return None
    try:
        volume_ledger = ledger(txn, volume.id)
    except CorruptState:
        return None
    used = total = volume_ledger.usage
    with contextlib.suppress(CorruptState):  # a damaged trash counts as used
        used = quotas.without_trash(txn, volume.id, volume_ledger).usage
    return VolumeUsage(used, budgets.plus(total, used, -1))
