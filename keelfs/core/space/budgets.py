"""What was removed and still takes space, and the budgets that bound it (decision 0017).

A removed inode has left its quotas. Its *removal* record names the accounts that had limits then, and each of them has a
*budget* record with the sum. So a tenant gains nothing by moving or removing a directory, or by quotas of its own below it.

    stage    the inode                           counts in the budget of
    KEPT     is an entry of the trash            the volume and its accounts, each of which also queues it by age
    LEAVING  is being deleted in steps           the volume. Open files in a tree inherit the accounts when they become orphans
    ORPHAN   has no name, and may be open        its accounts, which are directories. Without any, it has no record

Rules
 - The leader evicts the oldest entries of a budget that is exceeded, and of a volume that is above its capacity.
 - A removal is permanent if it is larger than a budget, or if a whole quota more than the budget still waits for eviction.
 - Orphans may use the free part of a directory's budget, and at least a quarter of its quota. The rest counts as its usage.
 - What snapshots keep counts with the orphans. In a volume with a capacity, the budget of its root has the sum.
 - It does not count against a change from a journal. A mount has answered that already, and no headroom could cover it: one
   written byte saves a whole chunk, and the file may have left the directory.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.errors import CorruptState
from keelfs.core.model import Limits, Usage
from keelfs.core.txn import ReadTxn, WriteTxn

#: If more directories with limits are nested, only this many outermost ones have a budget.
DIRECTORIES_MAX: Final = 8
NOTHING: Final = Usage(0, 0)

_REMOVAL: Final = struct.Struct(">BBIQQQQ")
_BUDGET: Final = struct.Struct(">BIQQQQQ")
#: Follows a budget only if snapshots keep something.
_SAVED: Final = struct.Struct(">QQ")
_ACCOUNT_KEY_BYTES: Final = {keys.TREE: len(keys.tree(0)), keys.OWNER: len(keys.owner(0, keys.USER, 0))}


class Stage(IntEnum):
    KEPT = 0
    LEAVING = 1
    ORPHAN = 2


_STAGES: Final = tuple(Stage)


class Removal(NamedTuple):
    """A removal record. `turn` (its place in the queues) and `cookie` (its entry's) are set if KEPT. `accounts`: their keys."""

    stage: Stage
    volume: int
    turn: int
    cookie: int
    weight: Usage
    accounts: tuple[bytes, ...]

    @property
    def payers(self) -> tuple[bytes, ...]:
        """The accounts in whose budgets it counts."""
        volume = (keys.ledger(self.volume),)
        return (volume + self.accounts, volume, self.accounts)[self.stage]


class Budget(NamedTuple):
    """The usage of an account's removed files. `kept`: in the trash. `other`: a volume's detached trees, or a directory's
    orphans. `turns`: how many removals a volume has queued. `saved`: the part of `other` that snapshots keep."""

    volume: int
    kept: Usage = NOTHING
    other: Usage = NOTHING
    turns: int = 0
    saved: Usage = NOTHING

    def plus(self, stage: Stage, more: Usage, sign: int = 1) -> Budget:
        if stage is Stage.KEPT:
            return Budget(self.volume, plus(self.kept, more, sign), self.other, self.turns, self.saved)
        return Budget(self.volume, self.kept, plus(self.other, more, sign), self.turns, self.saved)

    def plus_saved(self, more: Usage, sign: int = 1) -> Budget:
        return Budget(self.volume, self.kept, plus(self.other, more, sign), self.turns, plus(self.saved, more, sign))

    @property
    def is_void(self) -> bool:
        return self[1:] == (NOTHING, NOTHING, 0, NOTHING)


def plus(one: Usage, other: Usage, sign: int = 1) -> Usage:
    return Usage(one[0] + sign * other[0], one[1] + sign * other[1])


# --- values -------------------------------------------------------------------------------------------------------------


def encode_removal(one: Removal) -> bytes:
    return _REMOVAL.pack(codec.VERSION, *one[:4], *one.weight) + b"".join(one.accounts)


def decode_removal(value: bytes) -> Removal:
    if len(value) < _REMOVAL.size or value[0] != codec.VERSION or value[1] >= len(_STAGES):
        raise CorruptState("not a removal")
    _, stage, volume, turn, cookie, size, inodes = _REMOVAL.unpack_from(value)
    accounts, rest = [], value[_REMOVAL.size :]
    while rest:
        length = _ACCOUNT_KEY_BYTES.get(rest[:1], 0)
        if not 0 < length <= len(rest):
            raise CorruptState("not the accounts of a removal")
        accounts.append(rest[:length])
        rest = rest[length:]
    return Removal(_STAGES[stage], volume, turn, cookie, Usage(size, inodes), tuple(accounts))


def encode_budget(one: Budget) -> bytes:
    if min(*one.kept, *one.other, *one.saved) < 0:
        raise CorruptState(f"a budget would be {one}")
    saved = b"" if one.saved == NOTHING else _SAVED.pack(*one.saved)
    return _BUDGET.pack(codec.VERSION, one.volume, *one.kept, *one.other, one.turns) + saved


def decode_budget(value: bytes) -> Budget:
    if len(value) - _BUDGET.size not in (0, _SAVED.size) or value[0] != codec.VERSION:
        raise CorruptState("not a budget")
    _, volume, size, inodes, other_size, other_inodes, turns = _BUDGET.unpack_from(value)
    saved = NOTHING if len(value) == _BUDGET.size else Usage._make(_SAVED.unpack_from(value, _BUDGET.size))
    return Budget(volume, Usage(size, inodes), Usage(other_size, other_inodes), turns, saved)


# --- reading ------------------------------------------------------------------------------------------------------------


def find(txn: ReadTxn, ino: int) -> Removal | None:
    value = txn.get(keys.removal(ino))
    return None if value is None else decode_removal(value)


def of_account(txn: ReadTxn, account: bytes, volume: int = 0) -> Budget:
    value = txn.get(keys.budget(account))
    return Budget(volume) if value is None else decode_budget(value)


def volume_of(value: bytes) -> int:
    """The volume of an encoded budget, even a damaged one."""
    return int.from_bytes(value[1:5])


def limits_of(txn: ReadTxn, account: bytes) -> Limits | None:
    """The limits of a directory, user or group, between entries. A user who owns nothing has the default limits."""
    value = txn.get(account)
    if value is None and account[:1] == keys.OWNER:
        value = txn.get(account[:-4] + b"\xff" * 4)  # accounts.DEFAULT_ID
    return None if value is None else codec.decode_account(value).limits


def oldest(txn: ReadTxn, account: bytes, after: int = 0) -> Iterator[tuple[int, int]]:
    """The turn and inode of an account's entries in the trash, oldest first, after a turn."""
    for key, value in txn.scan(keys.queue(account), keys.queued(account, after)):
        yield keys.number_at(key, len(key) - 8), codec.decode_counter(value)


def excess(used: Usage, allowed: Usage) -> Usage:
    """The usage beyond each limit. A limit of 0 allows everything."""
    return Usage(*[max(one - limit, 0) if limit else 0 for one, limit in zip(used, allowed, strict=True)])


def takes(budget: Budget, limits: Limits, weight: Usage) -> bool:
    """Whether a removal may go to the trash of an account."""
    ceiling = Usage(*[allowed + (quota or allowed) for quota, allowed in zip(limits.quota, limits.budget, strict=True)])
    return excess(weight, limits.budget) == NOTHING == excess(plus(budget.kept, weight), ceiling)


def overhang(budget: Budget, limits: Limits, more_bytes: int = 0) -> Usage:
    """How much of a directory's orphans counts as its usage, if they grow by `more_bytes`."""
    orphans = plus(budget.other, Usage(more_bytes, 0))
    rows = zip(orphans, budget.kept, limits.budget, limits.quota, strict=True)
    return Usage(*[max(held - max(allowed - kept, (quota + 3) // 4), 0) if quota else 0 for held, kept, allowed, quota in rows])


def kept_text(budget: Budget) -> str:
    return f"snapshots and removed open files keep {budget.other.bytes} bytes and {budget.other.inodes} inodes"


def in_use(txn: ReadTxn, volume: int, held: Usage, capacity: Usage, trash: Usage) -> Usage:
    """The part of what a volume holds that counts against its capacity: not its trash, nor the trees that are being deleted.
    These may exceed the capacity by as much again while the leader evicts them."""
    free = plus(trash, of_account(txn, keys.ledger(volume)).other)
    rows = zip(held, free, capacity, strict=True)
    return Usage(*[max(used - (min(spare, limit) if limit else spare), 0) for used, spare, limit in rows])


# --- writing ------------------------------------------------------------------------------------------------------------


def add(txn: WriteTxn, ino: int, one: Removal) -> None:
    """Record a removal. A kept one gets the next turn."""
    payers = one.accounts if one.stage is Stage.KEPT else one.payers
    if one.stage is Stage.KEPT:
        ledger = keys.ledger(one.volume)
        one = Removal(Stage.KEPT, one.volume, _count_in_volume(txn, one, ledger, 1), *one[3:])
        for account in (ledger, *payers):
            txn.put(keys.queued(account, one.turn), codec.encode_counter(ino))
    txn.put(keys.removal(ino), encode_removal(one))
    _count(txn, one, payers, one.weight, 1)


def drop(txn: WriteTxn, ino: int) -> Removal | None:
    """Delete the record of an inode's removal, if it has one, and return it."""
    one = find(txn, ino)
    if one is None:
        return None
    payers = one.accounts if one.stage is Stage.KEPT else one.payers
    if one.stage is Stage.KEPT:
        _count_in_volume(txn, one, ledger := keys.ledger(one.volume), -1)
        for account in (ledger, *payers):
            txn.delete(keys.queued(account, one.turn))
    txn.delete(keys.removal(ino))
    _count(txn, one, payers, one.weight, -1)
    return one


def reweigh(txn: WriteTxn, ino: int, one: Removal, weight: Usage) -> None:
    if weight != one.weight:
        txn.put(keys.removal(ino), encode_removal(one._replace(weight=weight)))
        _count(txn, one, one.payers, plus(weight, one.weight, -1), 1)


def charge(txn: WriteTxn, volume: int, accounts: Iterable[bytes], weight: Usage, sign: int) -> None:
    """Count what a snapshot keeps. It counts as an orphan does."""
    for account in accounts:
        _store(txn, account, of_account(txn, account, volume).plus_saved(weight, sign))


def _count_in_volume(txn: WriteTxn, kept: Removal, ledger: bytes, sign: int) -> int:
    """Count an entry that enters (1) or leaves (-1) a volume's trash, and return the last turn. Every removal does this, so it
    builds no Budget."""
    value = txn.get(key := keys.budget(ledger)) or encode_budget(Budget(kept.volume))
    if len(value) != _BUDGET.size or value[0] != codec.VERSION:
        raise CorruptState("not a volume's budget")
    _, volume, size, inodes, *other, turns = _BUDGET.unpack(value)
    size, inodes, turns = size + sign * kept.weight.bytes, inodes + sign * kept.weight.inodes, turns + (sign > 0)
    if size < 0 or inodes < 0:
        raise CorruptState(f"the trash would have {size} bytes and {inodes} inodes")
    txn.put(key, _BUDGET.pack(codec.VERSION, volume, size, inodes, *other, turns))
    return int(turns)


def _count(txn: WriteTxn, one: Removal, accounts: Iterable[bytes], weight: Usage, sign: int) -> None:
    for account in accounts:
        _store(txn, account, of_account(txn, account, one.volume).plus(one.stage, weight, sign))


def _store(txn: WriteTxn, account: bytes, budget: Budget) -> None:
    if budget.is_void:
        txn.delete(keys.budget(account))
    else:
        txn.put(keys.budget(account), encode_budget(budget))
