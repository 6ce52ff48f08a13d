"""Finds the directories that have policies. keys.POLICY lists exactly those with the attribute (invariant I61)."""

from __future__ import annotations

from collections.abc import Iterator

from keelfs.core import codec, keys
from keelfs.core.context import load_known
from keelfs.core.lifecycle import rules
from keelfs.core.paging import Paged
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn


def of_volume(txn: ReadTxn, volume: int, after: int = 0) -> Iterator[int]:
    """The directories with policies, by number, including removed ones. The caller may pause between two."""
    return (keys.number_at(key, 5) for key, _ in Paged(txn).scan(keys.policies(volume), keys.policy(volume, after)))


def live_above(txn: ReadTxn, volume: int, directory: int) -> list[int]:
    """A directory and those above it. Empty if it is removed or in the trash, where no policy applies."""
    record = txn.get(keys.volume(volume))
    if record is None or txn.get(keys.tree(directory)) is None:
        return []
    above = [number for number, _ in quotas.above(txn, directory)]
    return above if above[-1] == codec.decode_volume(volume, record).root else []


def nearest(txn: ReadTxn, volume: int, directory: int) -> int:
    """The directory whose policy applies in this one; 0 if none does."""
    return next((ino for ino in live_above(txn, volume, directory) if txn.get(keys.policy(volume, ino)) is not None), 0)


def policy_in(txn: ReadTxn, volume: int, directory: int) -> rules.DirectoryPolicy | None:
    """The policy that applies in a directory, if any does. Raises CorruptState."""
    return rules.of(txn, load_known(txn, top)) if (top := nearest(txn, volume, directory)) else None
