"""Reads the accounts of directories, users and groups, and describes them for the admin port (docs/concepts/quotas.md).

A volume has as many accounts as users, so lists are read in pages that let requests run in between. The figures in one list may
be from different moments; each one is exact.
"""

from __future__ import annotations

import asyncio
import errno
import sys
from collections.abc import AsyncGenerator
from itertools import islice
from typing import Final, NamedTuple

from keelfs.core import entry as ops
from keelfs.core import keys, reads
from keelfs.core.codec import AccountRecord
from keelfs.core.model import Limits, Volume
from keelfs.core.space import budgets, quotas
from keelfs.core.space.accounts import DEFAULT_ID
from keelfs.core.space.fullness import Fullness
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.replica.directory_paths import DirectoryPaths
from keelfs.protos import admin_pb2, text_names

PAGE: Final = 500
#: The accounts per message. A path in both its text and raw forms takes up to 16 KiB, and by default gRPC clients refuse
#: messages above 4 MiB.
PER_MESSAGE: Final = 200
GRACE_S: Final = 7 * 24 * 3600
_NS: Final = 1_000_000_000
_OWNERS: Final = {ops.QUOTA_USER: keys.USER, ops.QUOTA_GROUP: keys.GROUP}


class OwnedAccount(NamedTuple):
    """An account and its owner."""

    kind: int  # entry.QUOTA_*
    number: int
    held: AccountRecord


def account(txn: ReadTxn, volume: Volume, kind: int, number: int) -> OwnedAccount:
    """The account of a directory, user or group. Raises AdminError, FsError."""
    if kind == ops.QUOTA_DIRECTORY:
        inode = reads.getattr(txn, number)
        if inode.volume != volume.id or not inode.nlink:
            raise AdminError(errno.ENOENT, "other-volume", f"inode {number} is not a directory of volume {volume.name!r}")
        if not inode.is_dir:
            raise AdminError(errno.ENOTDIR, "not-a-directory", "only directories have quotas, and this is a file")
        return OwnedAccount(kind, number, quotas.of_directory(txn, number))
    if kind not in _OWNERS or number > DEFAULT_ID:
        raise AdminError(errno.EINVAL, "bad-owner", f"invalid quota owner: kind {kind}, number {number}")
    return OwnedAccount(kind, number, quotas.of_owner(txn, volume.id, _OWNERS[kind], number))


def fullness(txn: ReadTxn, owned: OwnedAccount, now_ns: int) -> Fullness:
    """Judge an account by all that counts against its limits. Raises CorruptState."""
    held = quotas.with_orphans(txn, owned.number, owned.held) if owned.kind == ops.QUOTA_DIRECTORY else owned.held
    return quotas.fullness(held, now_ns)


def changed_limits(stored: AccountRecord, request: admin_pb2.SetQuotaRequest) -> Limits | None:
    """Return an account's limits, updated with the fields set in the request, or None if the request unsets them."""
    if request.unset:
        return None
    before = stored.limits or Limits(grace_s=GRACE_S)
    return before._replace(**{field.name: value for field, value in request.ListFields() if field.name in Limits._fields})


def to_message(txn: ReadTxn, volume: Volume, owned: OwnedAccount, now_ns: int, path: bytes = b"") -> admin_pb2.Quota:
    """Convert an account to a Quota message of the admin protocol."""
    stored, limits = quotas.with_unnamed(owned.held), owned.held.limits
    quota = admin_pb2.Quota(
        volume=volume.name,
        kind=admin_pb2.QuotaKind.ValueType(owned.kind),
        number=owned.number,
        **text_names.fields("path", path),
        bytes_used=stored.bytes,
        files=stored.files,
        dirs=stored.dirs,
        inherited=stored.inherited,
    )
    if owned.kind == ops.QUOTA_DIRECTORY:
        budget = budgets.of_account(txn, keys.tree(owned.number))
        quota.kept_bytes, quota.kept_inodes = budget.other
        quota.kept_bytes_charged, quota.kept_inodes_charged = budgets.overhang(budget, limits) if limits else budgets.NOTHING
    if limits is not None:
        quota.limits.CopyFrom(admin_pb2.Limits(**limits._asdict()))
        key = keys.owner(volume.id, _OWNERS[owned.kind], owned.number) if owned.kind else keys.tree(owned.number)
        quota.trash_bytes_used, quota.trash_inodes_used = budgets.of_account(txn, key).kept
        quota.trash_bytes_max, quota.trash_inodes_max = limits.budget
        if stored.since_ns:
            quota.soft_exceeded_since_ns = stored.since_ns
            left_s = limits.grace_s - (now_ns - stored.since_ns) // _NS
            quota.grace_left_s = min(left_s, -1) if quotas.fullness(stored, now_ns).is_over else left_s
    return quota


async def with_paths(
    txn: ReadTxn, volume: Volume, accounts: list[OwnedAccount], now_ns: int, entries_max: int = sys.maxsize
) -> list[admin_pb2.Quota]:
    """Convert accounts to Quota messages, and look up the paths of the directories among them."""
    paths = await DirectoryPaths(txn, entries_max=entries_max).of(
        owned.number for owned in accounts if owned.kind == ops.QUOTA_DIRECTORY
    )
    return [to_message(txn, volume, owned, now_ns, b"" if owned.kind else paths[owned.number]) for owned in accounts]


async def limited(txn: ReadTxn, volume: Volume, *, everybody: bool = False) -> AsyncGenerator[list[OwnedAccount]]:
    """Yield the accounts that have limits, in pages: directories, then users, then groups.

    With `everybody`, users and groups without limits are included.
    """
    after = 0
    while page := list(islice(quotas.limited_directories(txn, volume.id, after), PAGE)):
        yield [OwnedAccount(ops.QUOTA_DIRECTORY, *row) for row in page]
        after = page[-1][0]
        await asyncio.sleep(0)
    for kind, prefix in _OWNERS.items():
        after = -1
        while page := list(islice(quotas.owners(txn, volume.id, prefix, after), PAGE)):
            if accounts := [OwnedAccount(kind, *row) for row in page if everybody or _has_own_limits(row[1])]:
                yield accounts
            after = page[-1][0]
            await asyncio.sleep(0)


def _has_own_limits(stored: AccountRecord) -> bool:
    return stored.limits is not None and not stored.inherited
