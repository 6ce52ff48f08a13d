"""raise_format: raise the format of the state (cluster/formats.py). EINVAL if the new format is lower.

The outcome must not depend on NEWEST, or nodes of different releases would diverge. Instead, log_format.py stops a node that
does not support the format.
"""

from __future__ import annotations

import contextlib
import errno

from keelfs.core import codec, former_barriers, keys
from keelfs.core.cluster import formats, moves
from keelfs.core.entry import RaiseFormat, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.ops import record_ways
from keelfs.core.space import links
from keelfs.core.txn import WriteTxn


def apply(txn: WriteTxn, _: object, op: RaiseFormat) -> Result:
    before = formats.of_state(txn)
    if op.format < before:
        raise FsError(errno.EINVAL, f"the state has format {before}, and cannot go back to {op.format}")
    txn.put(keys.FORMAT, codec.encode_counter(op.format))
    if before < formats.V0_6 <= op.format:
        links.begin_migration(txn)
        for volume in [keys.short_at(key, 1) for key, _ in txn.scan(keys.VOLUME)]:
            with contextlib.suppress(CorruptState):  # one damaged volume must not prevent the upgrade of the others
                if moves.may_change(txn, volume):
                    former_barriers.record_missing(txn, volume)
        record_ways.step(txn, 0)
    return Result()
