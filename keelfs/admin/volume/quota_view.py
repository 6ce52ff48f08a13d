"""What `keelfs quota` and the dashboard say about a quota, and how both read the limits that people type."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Final

from keelfs.base.owner_names import GROUPS, USERS
from keelfs.base.quantity import Refusal, parse_count, parse_large_size, parse_whole_seconds, usage_error
from keelfs.base.wording import age_text, size_text
from keelfs.core.model import Limits, Usage
from keelfs.core.space.fullness import Fullness
from keelfs.protos import admin_pb2, text_names

#: The uid or gid under which the default limits of users and groups are stored.
DEFAULT_ACCOUNT: Final = 2**32 - 1
KINDS: Final = ("directory", "user", "group")
#: The headroom that a new exclusive lease needs. Copied from metaserver/lease/headroom.py, which is slow to import.
LEASE_BYTES: Final = 128 << 20
LEASE_INODES: Final = 24_576

_PARSERS: Final = {
    **dict.fromkeys(("bytes", "soft_bytes", "trash_bytes"), parse_large_size),
    **dict.fromkeys(("inodes", "soft_inodes", "trash_inodes"), parse_count),
    "grace_s": parse_whole_seconds,
}


def fullness(quota: admin_pb2.Quota) -> Fullness:
    """Judge a quota. What snapshots keep beyond their budget counts as used, as it does for a write."""
    used = Usage(quota.bytes_used + quota.kept_bytes_charged, quota.files + quota.dirs + quota.kept_inodes_charged)
    limits = Limits(*(getattr(quota.limits, field) for field in Limits._fields))
    return Fullness.of(used, limits, is_over=quota.grace_left_s < 0)


def owner_name(kind: int, number: int) -> str:
    """Return the display name of a user's or a group's account."""
    names = USERS if kind == admin_pb2.QUOTA_KIND_USER else GROUPS
    return f"all {KINDS[kind]}s" if number == DEFAULT_ACCOUNT else f"{KINDS[kind]} {names.name(number)}"


def name_of(quota: admin_pb2.Quota) -> str:
    """Return the account's display name: a path, a user or a group."""
    if quota.kind:
        return owner_name(quota.kind, quota.number)
    return os.fsdecode(text_names.read(quota, "path")) or f"inode {quota.number}"


def grace_text(quota: admin_pb2.Quota) -> str:
    """Return the remaining grace period as text, or an empty string if no soft limit is exceeded."""
    if not quota.soft_exceeded_since_ns:
        return ""
    remaining_s = quota.grace_left_s
    if remaining_s > 86400:
        # Round to hours. Otherwise a week would show as 6 days after its first second.
        remaining_s = round(remaining_s / 3600) * 3600
    return age_text(remaining_s) if remaining_s >= 0 else "over"


def set_request(
    account: admin_pb2.QuotaAccount, typed: Mapping[str, str], error: Refusal = usage_error
) -> admin_pb2.SetQuotaRequest:
    """Build the request that sets the `typed` fields of `Limits`, and keeps the others. Raises `error`."""
    request = admin_pb2.SetQuotaRequest(account=account)
    for name, text in typed.items():
        setattr(request, name, _PARSERS[name](text, error))
    return request


def leases_note(quota: admin_pb2.Quota) -> str:
    """Return a note if these limits prevent exclusive leases, or ""."""
    size, inodes, _ = fullness(quota)
    needs = ((size, LEASE_BYTES), (inodes, LEASE_INODES))
    if not any(0 < limit < meter.used + needed for meter, needed in needs for limit in (meter.hard, meter.soft)):
        return ""
    return (
        f"with less than {size_text(LEASE_BYTES)} or {LEASE_INODES:,} inodes free, this {'owner' if quota.kind else 'tree'} "
        "gets no exclusive leases, so work on many small files is slower"
    )
