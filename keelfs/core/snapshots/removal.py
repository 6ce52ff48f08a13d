"""Removes deleted snapshots in steps.

A deleted snapshot may have *saved versions*, which are old values of keys. Each goes to the next older snapshot that contains
the key's inode. If there is no such snapshot, or if that snapshot has its own version of the key, the version is dropped, which
releases its slices and ACLs.

The work is proportional to the changes made after the snapshot.
"""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.context import Context
from keelfs.core.data import extents, slices
from keelfs.core.entry import Result
from keelfs.core.errors import CorruptState
from keelfs.core.inode import acl_store
from keelfs.core.snapshots import catalog, history
from keelfs.core.snapshots.history import History, SavedVersion
from keelfs.core.space import budgets
from keelfs.core.txn import ReadTxn, WriteTxn

#: The unit of work is the removal of one inode. A key costs _KEY_WORK units, and _SLICES_PER_INODE slices cost one.
_KEY_WORK: Final = 3
_SLICES_PER_INODE: Final = 3
_BACKLOG_SAMPLE: Final = 64


def has_work(txn: ReadTxn, volume: int) -> bool:
    return next(txn.scan(keys.deleted_snapshots(volume)), None) is not None


def backlog(txn: ReadTxn, volume: int) -> int:
    """Estimate how many saved inodes are left to remove, from the oldest deleted snapshots."""
    oldest = islice(txn.scan(keys.deleted_snapshots(volume)), _BACKLOG_SAMPLE)
    return sum([catalog.space(txn, volume, keys.number_at(key, 5)).inodes for key, _ in oldest])


def step(txn: WriteTxn, ctx: Context, volume: int, limit: int) -> Result:
    """Continue removing the oldest deleted snapshots, with about as much work as removing `limit` inodes.

    Result: count (the keys processed, or 0 if no snapshot is being removed), first (the slices put into the delete queue).
    """
    count = queued = 0
    # A step may remove several snapshots, because every clone leaves a deleted snapshot behind.
    while limit > 0 and (oldest := next(txn.scan(keys.deleted_snapshots(volume)), None)):
        removal = _Removal(txn, ctx, volume, keys.number_at(oldest[0], 5))
        count += max(removal.resume(oldest[1][len(codec.MARK) :], limit), 1)
        queued += removal.queued
        limit -= removal.work + _KEY_WORK
    return Result(first=queued, count=count)


def would_drop(
    txn: ReadTxn, volume: int, number: int, after: bytes, limit: int
) -> tuple[Counter[extents.SliceRef], bytes, int]:
    """Count how many references each slice would lose if a snapshot were deleted.

    This examines the snapshot's chunks after the key `after`, and stops after about `limit` reads. Returns the counts, the next
    `after` (empty at the end), and the number of reads.
    """
    dropped: Counter[extents.SliceRef] = Counter()
    work = 0
    prefix = keys.changes(number)
    for change_key in history.changes(txn, volume, keys.changed(number, keys.CHUNK), prefix + after if after else b""):
        if work >= limit:
            return dropped, after or keys.CHUNK, work
        key = after = change_key[len(prefix) :]
        inode_history = history.find(txn, keys.number_at(key))
        saved = txn.get(keys.version(key, number))
        older = _older(txn, inode_history, number)
        work += 10 * (1 + len(inode_history.spans if inode_history else ()))  # a scan takes as long as ten reads
        heir_version = history.version_for(txn, key, older[-1]) if older else None
        if saved is not None and (heir_version is None or heir_version[0] != number) and (chunk := history.saved_value(saved)):
            refs = extents.slices(chunk)
            dropped.update(refs)
            work += len(refs)
    return dropped, b"", work


def _older(txn: ReadTxn, inode_history: History | None, number: int) -> list[int]:
    """Return the newest snapshot before `number` in each span (range of snapshots) of a history, in ascending order.

    The last snapshot in the list inherits the saved versions of the snapshot `number`.
    """
    if inode_history is None:
        return []
    spans = [span._replace(last=min(span.last, number - 1)) for span in inode_history.spans]
    return sorted({history.newest_in(txn, inode_history.volume, span) for span in spans} - {0})


class _Removal:
    """One step in the removal of the snapshot `number`."""

    def __init__(self, txn: WriteTxn, ctx: Context, volume: int, number: int) -> None:
        self._txn = txn
        self._ctx = ctx
        self._volume = volume
        self._number = number
        self._charges = {number: budgets.NOTHING}
        self.work = 0
        self.queued = 0

    def resume(self, after: bytes, limit: int) -> int:
        """Process the changed keys after `after` until `work` reaches the limit. Return the number of keys processed."""
        txn = self._txn
        prefix = keys.changes(self._number)
        marker = keys.deleted_snapshot(self._volume, self._number)
        page = list(islice(history.changes(txn, self._volume, prefix, prefix + after), limit // _KEY_WORK + 1))
        count = 0
        while count < len(page) and self.work < limit:
            txn.delete(page[count])
            self._pass_on(page[count][len(prefix) :])
            count += 1
        self._store_charges()
        # Until an inode is processed, changes to it may save more versions under this snapshot, behind the cursor. So the
        # removal is complete only when a scan from the start finds nothing.
        if page or after:
            txn.put(marker, codec.MARK + (page[count - 1][len(prefix) :] if page else b""))
        else:
            txn.delete(marker)
            txn.delete(keys.snapshot(self._volume, catalog.slot_of(self._number)))
        return count

    def _pass_on(self, key: bytes) -> None:
        """Process one key of the snapshot's list of changes. An inode may be listed without a version under this number."""
        txn, ino = self._txn, keys.number_at(key)
        inode_history = history.find(txn, ino)
        older = _older(txn, inode_history, self._number)
        self.work += _KEY_WORK + len(inode_history.spans if inode_history else ())
        if (value := txn.get(keys.version(key, self._number))) is not None:
            self._move(key, history.decode_saved(value), older[-1] if older else 0)
        if key[:1] == keys.INODE and inode_history is not None:
            for number in older:
                history.note_change(txn, self._volume, key, number)
            if inode_history.newest == self._number:
                history.store(
                    txn, ino, inode_history, self._truncated_history(key, inode_history, older[-1]) if older else None
                )

    def _move(self, key: bytes, version: SavedVersion, heir: int) -> None:
        """Move a saved version to the snapshot `heir` if that snapshot reads it. Otherwise, or if `heir` is 0, drop it."""
        txn, weight = self._txn, history.weight(key, version.value)
        heir_version = history.version_for(txn, key, heir) if heir else None
        txn.delete(keys.version(key, self._number))
        self._charges[self._number] = budgets.plus(self._charges[self._number], weight, -1)
        if heir_version is not None and heir_version[0] == self._number:
            history.save(txn, key, heir, version)
            self._charges[heir] = budgets.plus(self._charges.get(heir, budgets.NOTHING), weight)
        elif version.value is not None and key[:1] == keys.CHUNK:
            self.queued += slices.release(txn, self._ctx, self._volume, extents.slices(version.value))
        elif version.value is not None and key[:1] == keys.INODE:
            acl_store.release_all(txn, codec.decode_inode(keys.number_at(key), version.value))
        if version.value is not None and key[:1] == keys.CHUNK:
            self.work += extents.work(version.value) // _SLICES_PER_INODE

    def _truncated_history(self, key: bytes, old: History, newest: int) -> History:
        """Return the history without the snapshots after `newest`.

        `horizon` is reset to the `next_cookie` that the inode has in the snapshot `newest`.
        """
        saved = history.version_for(self._txn, key, newest)
        if saved is None or saved[1].value is None:
            raise CorruptState(f"snapshot {newest} has lost inode {keys.number_at(key)}")
        spans = tuple([span._replace(last=min(span.last, newest)) for span in old.spans if span.first <= newest])
        return History(old.volume, newest, codec.decode_inode(keys.number_at(key), saved[1].value).next_cookie, spans)

    def _store_charges(self) -> None:
        for number, delta in self._charges.items():
            catalog.charge(self._txn, self._volume, number, delta)
