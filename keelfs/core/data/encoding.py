"""The rules for a volume's settings `compression` and `encryption` (docs/concepts/encryption.md).
The service sees only wrapped keys.

A lost data key means lost data. So data keys can only be added or rewrapped, and each change must build on the last one.
"""

from __future__ import annotations

import errno
import json
import re
from typing import Any, Final

from keelfs.core.context import load_volume
from keelfs.core.errors import FsError
from keelfs.core.txn import ReadTxn

SETTINGS: Final = frozenset({"compression", "encryption"})
#: Encrypted volumes accept spills too. The mount encrypts them, so a spilled slice may be this much larger than its data.
SPILL_EXTRA_BYTES: Final = 48
COMPRESSIONS: Final = ("none", "lz4", "zstd")
DATA_KEYS_MAX: Final = 100
_ID: Final = re.compile(r"[0-9a-f]{16}")
_WRAPPED: Final = re.compile(r"[0-9a-f]{80}")


def changed(settings: dict[str, Any], changes: dict[str, Any], next_slice: int) -> dict[str, Any]:
    """Validate changes of the settings, and return them in their stored form. Raises FsError.

    A new data key applies to slices from `next_slice` on.
    """
    stored = dict(changes)
    if "compression" in changes and check_compression(changes["compression"]) == "none" and "compression" not in settings:
        # Do not store "none", because the mere presence of the setting means that objects may be compressed.
        del stored["compression"]
    if "encryption" in changes:
        stored["encryption"] = _next_encryption(settings, changes["encryption"], next_slice)
        stored["inline_bytes"] = 0  # inline data would not be encrypted
    return stored


def accepts_spills(txn: ReadTxn, volume: int) -> bool:
    """Whether a volume accepts spills although its inline_bytes is 0."""
    return "encryption" in json.loads(load_volume(txn, volume).settings_json)


def check_compression(value: object) -> object:
    if value not in COMPRESSIONS:
        raise FsError(errno.EINVAL, f"compression must be one of {', '.join(COMPRESSIONS)}")
    return value


def check_encryption(value: Any, *, may_be_open: bool = False) -> Any:
    """Validate and return an encryption setting. Raises FsError.

    Each data key records the first slice number to which it applies. With `may_be_open`, that number may still be null.
    """
    if not (
        _has_fields(value, serial=int, key_id=str, data_keys=list)
        and _ID.fullmatch(value["key_id"])
        and value["data_keys"]
        and all(_is_data_key(key, may_be_open) for key in value["data_keys"])
    ):
        raise FsError(errno.EINVAL, "encryption is invalid; set it with `keelfs volume key`")
    if len(value["data_keys"]) > DATA_KEYS_MAX:
        raise FsError(errno.E2BIG, f"a volume has at most {DATA_KEYS_MAX} data keys; rotate without --reencrypt")
    return value


def _has_fields(value: object, **fields: type) -> bool:
    return isinstance(value, dict) and {name: type(field) for name, field in value.items()} == fields


def _is_data_key(key: Any, may_be_open: bool) -> bool:
    return bool(
        _has_fields(key, id=str, wrapped=str, first=dict)
        and _ID.fullmatch(key["id"])
        and _WRAPPED.fullmatch(key["wrapped"])
        and all(type(first) is int or (first is None and may_be_open) for first in key["first"].values())
    )


def _next_encryption(settings: dict[str, Any], proposed: Any, next_slice: int) -> object:
    check_encryption(proposed, may_be_open=True)
    old: Any = check_encryption(settings["encryption"]) if "encryption" in settings else {"serial": 0, "data_keys": []}
    if proposed["serial"] != old["serial"] + 1:
        raise FsError(errno.EAGAIN, "the volume's keys have changed meanwhile; repeat the command")
    count = len(old["data_keys"])
    existing, added = proposed["data_keys"][:count], proposed["data_keys"][count:]
    if [(key["id"], key["first"]) for key in existing] != [(key["id"], key["first"]) for key in old["data_keys"]]:
        raise FsError(errno.EINVAL, "data keys cannot be removed or changed")
    first_slice = {settings.get("uuid", ""): next_slice}
    return check_encryption(proposed | {"data_keys": existing + [key | {"first": key["first"] | first_slice} for key in added]})
