"""Finds the limits that refuse new data or new inodes now, for `keelfs status`."""

from __future__ import annotations

from keelfs.core.entry import QUOTA_DIRECTORY
from keelfs.core.model import Limits, Volume
from keelfs.core.space import quotas
from keelfs.core.space.accounts import DEFAULT_ID
from keelfs.core.space.fullness import Fullness
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica import quota_accounts
from keelfs.protos import admin_pb2


def capacity(txn: ReadTxn, volume: int) -> Fullness:
    """Judge a volume's capacity, against which its trash does not count. Raises CorruptState."""
    used, settings = quotas.in_use(txn, volume)
    return Fullness.of(used, Limits(settings.capacity_bytes, settings.capacity_inodes))


def of_volume(txn: ReadTxn, volume: Volume) -> admin_pb2.FullQuota | None:
    """Describe a volume's capacity if it is full. Raises CorruptState."""
    reached = capacity(txn, volume.id).reached
    return None if reached is None else admin_pb2.FullQuota(volume=volume.name, **reached._asdict())


def of_account(txn: ReadTxn, volume: Volume, owned: quota_accounts.OwnedAccount, now_ns: int) -> admin_pb2.FullQuota | None:
    """Describe the quota of a directory, user or group if it is full, without names. Raises CorruptState."""
    kind, number, account = owned
    if account.limits is None or (kind != QUOTA_DIRECTORY and number == DEFAULT_ID):
        return None
    if (reached := quota_accounts.fullness(txn, owned, now_ns).reached) is None:
        return None
    return admin_pb2.FullQuota(
        volume=volume.name,
        kind=admin_pb2.QuotaKind.ValueType(kind),
        number=number,
        inherited=account.inherited,
        **reached._asdict(),
    )
