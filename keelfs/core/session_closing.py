"""Closes a session in bounded steps: first its locks and claims, then its results, late writes, allocations and record.

close_session (ops/session.py), destroy_volume and a fork of the state all close sessions.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.data import slice_allocations
from keelfs.core.entry import Granted
from keelfs.core.lock import claims, lock_table
from keelfs.core.model import CLOSING
from keelfs.core.txn import WriteTxn

#: A session with more results does not become dormant. A mount has at most 4,096 unanswered requests.
DORMANT_RESULTS_MAX: Final = 8192
#: The work of one step of closing, in locks and results.
STEP_WORK: Final = lock_table.STEP_WORK
#: As the acknowledged seq: the session is being deleted, and will not become dormant.
_ALL_SEQS: Final = 2**64 - 1


def close(txn: WriteTxn, number: int, *, keep: bool = False) -> tuple[Granted, int]:
    """Do one step of closing a session. Returns the granted requests and the work; work below STEP_WORK means it is done."""
    value = txn.get(keys.session_acked(number))
    acked = None if value is None else codec.decode_acked(value)
    # A scan from the start would pass all the keys that the earlier steps have deleted.
    done = acked.journaled if acked is not None and acked.seq == _ALL_SEQS else 0
    granted, work = ((), 0) if done else lock_table.drop_session(txn, number)
    work += 0 if done else claims.drop_session(txn, number, max(STEP_WORK - work, 0))
    if keep and acked is not None and acked.seq != _ALL_SEQS:
        results = sum(1 for _ in islice(txn.scan(keys.results(number)), DORMANT_RESULTS_MAX + 1))
        if results <= DORMANT_RESULTS_MAX:
            dormant = 1 + results if work < STEP_WORK else CLOSING
            txn.put(keys.session_acked(number), codec.encode_acked(*acked._replace(dormant=dormant)))
            return granted, work
    if work < STEP_WORK and (seqs := forget(txn, number, STEP_WORK - work, done)):
        work, done = work + len(seqs), seqs[-1]
    if work >= STEP_WORK and acked is not None:
        txn.put(keys.session_acked(number), codec.encode_acked(_ALL_SEQS, acked.volume, CLOSING, done))
    return granted, work


def forget(txn: WriteTxn, number: int, limit: int | None = None, after: int = 0) -> list[int]:
    """Delete at most `limit` results after a seq, and the session if they were fewer. Returns their seqs."""
    found = [key for key, _ in islice(txn.scan(keys.results(number), keys.result(number, after) if after else b""), limit)]
    for key in found:
        txn.delete(key)
    if len(found) != limit:
        for key, _ in list(txn.scan(keys.all_late_writes(number))):
            txn.delete(key)
        txn.delete(keys.inode_allocation(number))
        slice_allocations.drop_session(txn, number)
        txn.delete(keys.session_acked(number))
        txn.delete(keys.session(number))
    return [keys.number_at(key, 9) for key in found]
