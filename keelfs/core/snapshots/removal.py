"""Removes deleted snapshots in steps. Each version that is saved under one goes to the next older snapshot that contains its
inode and has no version of its own. Without such a snapshot, the version is dropped, and releases its slices and ACLs.

The work is in proportion to the changes that followed the snapshot.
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
_SURVEYED: Final = 64


def has_work(txn: ReadTxn, volume: int) -> bool:
    return next(txn.scan(keys.deleted_snapshots(volume)), None) is not None


def backlog(txn: ReadTxn, volume: int) -> int:
    """About how many inodes the oldest deleted snapshots still have saved."""
    oldest = islice(txn.scan(keys.deleted_snapshots(volume)), _SURVEYED)
    return sum([catalog.space(txn, volume, keys.number_at(key, 5)).inodes for key, _ in oldest])


def step(txn: WriteTxn, ctx: Context, volume: int, limit: int) -> Result:
    """Go on with the oldest deleted snapshots, for as long as removing `limit` inodes takes.

    Result: count = keys dealt with, 0 if no snapshot is being removed. first = slices put into the delete queue."""
    count = queued = 0
    while limit > 0 and (oldest := next(txn.scan(keys.deleted_snapshots(volume)), None)):  # each clone leaves one
        removal = _Removal(txn, ctx, volume, keys.number_at(oldest[0], 5))
        count += max(removal.go_on(oldest[1][len(codec.MARK) :], limit), 1)
        queued, limit = queued + removal.queued, limit - removal.work - _KEY_WORK
    return Result(first=queued, count=count)


def would_drop(txn: ReadTxn, volume: int, number: int, after: bytes, limit: int) -> tuple[Counter[extents.Held], bytes, int]:
    """How many owners each slice would lose if a snapshot were deleted, by its chunks after the key `after`. It stops after
    about `limit` reads. Also returns the next `after`, which is empty at the end, and the reads made."""
    dropped, work, prefix = Counter[extents.Held](), 0, keys.changes(number)
    for noted in history.changes(txn, volume, keys.changed(number, keys.CHUNK), prefix + after if after else b""):
        if work >= limit:
            return dropped, after or keys.CHUNK, work
        key = after = noted[len(prefix) :]
        found, saved = history.find(txn, keys.number_at(key)), txn.get(keys.version(key, number))
        older = _older(txn, found, number)
        work += 10 * (1 + len(found.spans if found else ()))  # a search takes as long as ten reads
        read = history.version_for(txn, key, older[-1]) if older else None
        if saved is not None and (read is None or read[0] != number) and (chunk := history.saved_value(saved)):
            held = extents.slices(chunk)
            dropped.update(held)
            work += len(held)
    return dropped, b"", work


def _older(txn: ReadTxn, found: History | None, number: int) -> list[int]:
    """The newest snapshot before `number` in each span of an inode. The last of them inherits its versions."""
    if found is None:
        return []
    spans = [one._replace(last=min(one.last, number - 1)) for one in found.spans]
    return sorted({history.newest_in(txn, found.volume, one) for one in spans} - {0})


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

    def go_on(self, after: bytes, limit: int) -> int:
        """Deal with the keys after `after`, until `work` reaches the limit. Returns how many."""
        txn, prefix, marker = self._txn, keys.changes(self._number), keys.deleted_snapshot(self._volume, self._number)
        page = list(islice(history.changes(txn, self._volume, prefix, prefix + after), limit // _KEY_WORK + 1))
        done = 0
        while done < len(page) and self.work < limit:
            txn.delete(page[done])
            self._pass_on(page[done][len(prefix) :])
            done += 1
        self._store_charges()
        # Changes may save further versions until their inode's turn. So the work ends with an empty scan from the start.
        if page or after:
            txn.put(marker, codec.MARK + (page[done - 1][len(prefix) :] if page else b""))
        else:
            txn.delete(marker)
            txn.delete(keys.snapshot(self._volume, catalog.slot_of(self._number)))
        return done

    def _pass_on(self, key: bytes) -> None:
        """Deal with one key of the snapshot's list of changes. An inode may be listed without a version under this number."""
        txn, ino = self._txn, keys.number_at(key)
        found = history.find(txn, ino)
        older = _older(txn, found, self._number)
        self.work += _KEY_WORK + len(found.spans if found else ())
        if (value := txn.get(keys.version(key, self._number))) is not None:
            self._move(key, history.decode_saved(value), older[-1] if older else 0)
        if key[:1] == keys.INODE and found is not None:
            for number in older:
                history.note_change(txn, self._volume, key, number)
            if found.newest == self._number:
                history.store(txn, ino, found, self._back_to(key, found, older[-1]) if older else None)

    def _move(self, key: bytes, version: SavedVersion, heir: int) -> None:
        """Give a version to `heir` (0: none) if that snapshot reads it, having no earlier one. Otherwise drop it."""
        txn, weight = self._txn, history.weight(key, version.value)
        read = history.version_for(txn, key, heir) if heir else None
        txn.delete(keys.version(key, self._number))
        self._charges[self._number] = budgets.plus(self._charges[self._number], weight, -1)
        if read is not None and read[0] == self._number:
            history.save(txn, key, heir, version)
            self._charges[heir] = budgets.plus(self._charges.get(heir, budgets.NOTHING), weight)
        elif version.value is not None and key[:1] == keys.CHUNK:
            self.queued += slices.release(txn, self._ctx, self._volume, extents.slices(version.value))
        elif version.value is not None and key[:1] == keys.INODE:
            acl_store.disuse_all(txn, codec.decode_inode(keys.number_at(key), version.value))
        if version.value is not None and key[:1] == keys.CHUNK:
            self.work += extents.work(version.value) // _SLICES_PER_INODE

    def _back_to(self, key: bytes, old: History, newest: int) -> History:
        """The history without the snapshots after `newest`. Its horizon comes from the inode as `newest` has it."""
        read = history.version_for(self._txn, key, newest)
        if read is None or read[1].value is None:
            raise CorruptState(f"snapshot {newest} has lost inode {keys.number_at(key)}")
        spans = tuple([one._replace(last=min(one.last, newest)) for one in old.spans if one.first <= newest])
        return History(old.volume, newest, codec.decode_inode(keys.number_at(key), read[1].value).next_cookie, spans)

    def _store_charges(self) -> None:
        for number, more in self._charges.items():
            catalog.charge(self._txn, self._volume, number, more)
