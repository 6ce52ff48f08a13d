"""Finds the directories that have policies.

keys.POLICY lists exactly the directories that have the extended attribute xattrs.POLICY (invariant I61).
"""

from __future__ import annotations

from collections.abc import Iterator

from keelfs.core import codec, keys
from keelfs.core.context import load_known
from keelfs.core.lifecycle import rules
from keelfs.core.paging import Paged
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn


def of_volume(txn: ReadTxn, volume: int, after: int = 0) -> Iterator[int]:
    """Yield the directories with policies by inode number, including removed ones. The caller may pause between them."""
    return (keys.number_at(key, 5) for key, _ in Paged(txn).scan(keys.policies(volume), keys.policy(volume, after)))


def live_ancestors(txn: ReadTxn, volume: int, directory: int) -> list[int]:
    """Return a directory and its ancestors, or [] if it is removed or in the trash, where no policy applies."""
    record = txn.get(keys.volume(volume))
    if record is None or txn.get(keys.tree(directory)) is None:
        return []
    chain = [number for number, _ in quotas.above(txn, directory)]
    return chain if chain[-1] == codec.decode_volume(volume, record).root else []


def nearest(txn: ReadTxn, volume: int, directory: int) -> int:
    """Return the directory whose policy applies in `directory`, or 0 if none does."""
    return next((ino for ino in live_ancestors(txn, volume, directory) if txn.get(keys.policy(volume, ino)) is not None), 0)


def policy_in(txn: ReadTxn, volume: int, directory: int) -> rules.DirectoryPolicy | None:
    """Return the policy that applies in a directory, or None. Raises CorruptState."""
    return rules.of(txn, load_known(txn, top)) if (top := nearest(txn, volume, directory)) else None
