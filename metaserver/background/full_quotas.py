"""Finds the limits that refuse new data or new inodes now, for `keelfs status`."""

from __future__ import annotations

from keelfs.core.entry import QUOTA_DIRECTORY
from keelfs.core.inode.usage import UNIT
from keelfs.core.model import Volume
from keelfs.core.space import quotas
from keelfs.core.space.accounts import DEFAULT_ID
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica.quota_accounts import OwnedAccount
from keelfs.protos import admin_pb2


def of_volume(txn: ReadTxn, volume: Volume) -> admin_pb2.FullQuota | None:
    """Describe a volume's capacity if it is full. Raises CorruptState."""
    left = quotas.headroom_of_volume(txn, volume.id)
    if not (_lacks_bytes(left) or left.inodes == 0):
        return None
    (size, inodes), settings = quotas.in_use(txn, volume.id)
    if _lacks_bytes(left):
        return admin_pb2.FullQuota(volume=volume.name, used=size, limit=settings.capacity_bytes)
    return admin_pb2.FullQuota(volume=volume.name, of_inodes=True, used=inodes, limit=settings.inodes_max)


def of_account(txn: ReadTxn, volume: Volume, owned: OwnedAccount, now_ns: int) -> admin_pb2.FullQuota | None:
    """Describe the quota of a directory, user or group if it is full, without names. Raises CorruptState."""
    kind, number, account = owned
    if account.limits is None or (kind != QUOTA_DIRECTORY and number == DEFAULT_ID):
        return None
    limits = account.limits
    if kind == QUOTA_DIRECTORY:
        account = quotas.with_orphans(txn, number, account)
    left = quotas.headroom(account, now_ns)
    if not (_lacks_bytes(left) or left.inodes == 0):
        return None
    hard_left = quotas.headroom(account._replace(since_ns=0), now_ns)
    if _lacks_bytes(left):
        is_soft = not _lacks_bytes(hard_left)
        used, limit = account.bytes, limits.soft_bytes if is_soft else limits.bytes
    else:
        is_soft = hard_left.inodes != 0
        used, limit = account.files + account.dirs, limits.soft_inodes if is_soft else limits.inodes_max
    return admin_pb2.FullQuota(
        volume=volume.name,
        kind=admin_pb2.QuotaKind.ValueType(kind),
        number=number,
        of_inodes=not _lacks_bytes(left),
        used=used,
        limit=limit,
        is_soft=is_soft,
        inherited=account.inherited,
    )


def _lacks_bytes(left: quotas.Headroom) -> bool:
    return left.bytes is not None and left.bytes < UNIT
