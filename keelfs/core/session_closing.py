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

#: A session with more results than this is deleted instead of becoming dormant. A mount has at most 4,096 unanswered requests.
DORMANT_RESULTS_MAX: Final = 8192
#: The maximum work of one closing step, counted in locks and results.
STEP_WORK: Final = lock_table.STEP_WORK
#: A special acknowledged seq, which means that the session is being deleted and will not become dormant.
_ALL_SEQS: Final = 2**64 - 1


def close(txn: WriteTxn, number: int, *, keep: bool = False) -> tuple[Granted, int]:
    """Perform one step of closing a session. With `keep`, the session becomes dormant if it has few enough results.

    Returns the waiting lock requests that were granted, and the work done. Closing is complete if the work is below STEP_WORK.
    """
    value = txn.get(keys.session_acked(number))
    acked = None if value is None else codec.decode_acked(value)
    # Resume after the last deleted result, whose seq is kept in `journaled` while the session is being deleted. A scan from the
    # start would have to skip all keys that earlier steps deleted.
    deleted_seq = acked.journaled if acked is not None and acked.seq == _ALL_SEQS else 0
    granted, work = ((), 0) if deleted_seq else lock_table.drop_session(txn, number)
    work += 0 if deleted_seq else claims.drop_session(txn, number, max(STEP_WORK - work, 0))
    if keep and acked is not None and acked.seq != _ALL_SEQS:
        results = sum(1 for _ in islice(txn.scan(keys.results(number)), DORMANT_RESULTS_MAX + 1))
        if results <= DORMANT_RESULTS_MAX:
            dormant = 1 + results if work < STEP_WORK else CLOSING
            txn.put(keys.session_acked(number), codec.encode_acked(*acked._replace(dormant=dormant)))
            return granted, work
    if work < STEP_WORK and (seqs := forget(txn, number, STEP_WORK - work, deleted_seq)):
        work += len(seqs)
        deleted_seq = seqs[-1]
    if work >= STEP_WORK and acked is not None:
        # Mark the session as closing, so that it is refused from now on. Some of its results may be deleted already, so a retry
        # would be applied a second time.
        txn.put(keys.session_acked(number), codec.encode_acked(_ALL_SEQS, acked.volume, CLOSING, deleted_seq))
    return granted, work


def forget(txn: WriteTxn, number: int, limit: int | None = None, after: int = 0) -> list[int]:
    """Delete at most `limit` results with seqs greater than `after`, and return their seqs.

    If there were fewer than `limit`, delete the session itself too.
    """
    start = keys.result(number, after) if after else b""
    result_keys = [key for key, _ in islice(txn.scan(keys.results(number), start), limit)]
    for key in result_keys:
        txn.delete(key)
    if len(result_keys) != limit:
        for key, _ in list(txn.scan(keys.all_late_writes(number))):
            txn.delete(key)
        txn.delete(keys.inode_allocation(number))
        slice_allocations.drop_session(txn, number)
        txn.delete(keys.session_acked(number))
        txn.delete(keys.session(number))
    return [keys.number_at(key, 9) for key in result_keys]
