"""Parses and checks the settings of a volume.

`settings_json` is stored unchanged. The state machine uses six of its fields (model.StateSettings): capacity_bytes and
capacity_inodes (0 or absent = no limit; the root counts as one inode), inline_bytes (absent = 4096), acl (absent = true),
trash_days and slices_min (absent = 0).
"""

from __future__ import annotations

import errno
import json
import re
from typing import Final

from keelfs.core.errors import FsError
from keelfs.core.model import BLOCK_BYTES, DURABILITIES, INLINE_MAX, TRASH_DAYS_MAX, StateSettings

SETTINGS_MAX: Final = 64 << 10
_BRACKETS_MAX: Final = 256
CLASS_NAME: Final = re.compile(r"[\w-]{1,32}", re.ASCII)
#: Matches control characters, invisible formatting characters and surrogates. `str.isprintable` is not used, because its result
#: depends on Python's Unicode version, which may differ between replicas.
UNPRINTABLE: Final = re.compile(r"[\x00-\x1f\x7f-\xa0\xad\u061c\u2000-\u200f\u2028-\u202f\u205f-\u206f\ud800-\udfff\ufeff]")
_CLASSES_MAX: Final = 64
_PRICE_MAX: Final = 10**9

#: Field of settings_json -> (default, maximum).
_FIELDS: Final = {
    "capacity_bytes": (0, 2**63 - 1),
    "capacity_inodes": (0, 2**63 - 1),
    "inline_bytes": (4096, INLINE_MAX),
}
#: How many snapshots a user other than root may create in a volume: the default, and the maximum.
USER_SNAPSHOTS: Final = (16, 30_000)
#: Changeable settings that are validated here, but are not copied into StateSettings.
_OTHER_FIELDS: Final = {"backup_interval_s": (0, 2**31), "backup_count": (1, 100_000), "user_snapshots": USER_SNAPSHOTS}


def parse_settings(text: str) -> StateSettings:
    """Validate the settings, and return the subset that the state machine uses. Raises EINVAL."""
    fields = parse_object(text)
    has_acl = fields.get("acl", True)
    if type(has_acl) is not bool:
        raise FsError(errno.EINVAL, "settings_json: acl must be true or false")
    if fields.get("durability", "async") not in DURABILITIES:
        raise FsError(errno.EINVAL, f"settings_json: durability must be one of {', '.join(DURABILITIES)}")
    for name, bounds in _OTHER_FIELDS.items():
        _field(fields, name, *bounds)
    prices_in(fields)
    write_classes_in(fields)
    trash_days = _field(fields, "trash_days", 0, TRASH_DAYS_MAX)
    limits = [_field(fields, name, *bounds) for name, bounds in _FIELDS.items()]
    return StateSettings._make([*limits, has_acl, trash_days, _field(fields, "slices_min", 0, 2**63 - 1)])


def user_snapshots(text: str) -> int:
    """Return how many snapshots these settings allow each user other than root."""
    return _field(parse_object(text), "user_snapshots", *USER_SNAPSHOTS)


def block_bytes_of(text: str) -> int:
    """Return the block size in bytes for these settings."""
    block_bytes = parse_object(text).get("block_bytes")
    return block_bytes if isinstance(block_bytes, int) and block_bytes > 0 else BLOCK_BYTES


def prices_in(fields: dict[str, object]) -> dict[str, float]:
    """Return the configured prices per GiB and month, by storage class. Raises EINVAL if they are invalid."""
    prices = fields.get("prices", {})
    if not isinstance(prices, dict) or len(prices) > _CLASSES_MAX:
        raise FsError(errno.EINVAL, f"settings_json: prices must be an object with at most {_CLASSES_MAX} storage classes")
    for name, price in prices.items():
        if not CLASS_NAME.fullmatch(name) or type(price) not in (int, float) or not 0 <= price <= _PRICE_MAX:
            raise FsError(errno.EINVAL, f"a price needs the name of a storage class, and a number from 0 to {_PRICE_MAX}")
    return prices


def write_classes_in(fields: dict[str, object]) -> list[str]:
    """Return the storage classes that policies use for new data (lifecycle/new_data.py). Raises EINVAL if they are invalid."""
    names = fields.get("write_classes", [])
    if not isinstance(names, list) or len(names) > _CLASSES_MAX or not all(isinstance(name, str) for name in names):
        raise FsError(errno.EINVAL, f"settings_json: write_classes must be a list of at most {_CLASSES_MAX} storage classes")
    return names


def parse_object(text: str) -> dict[str, object]:
    """Parse the settings into a dict. Raises EINVAL if the text is not a JSON object."""
    # Deep nesting raises RecursionError at a depth that depends on the caller's stack, so it is refused before parsing.
    if len(text) > SETTINGS_MAX or text.count("[") + text.count("{") > _BRACKETS_MAX:
        raise FsError(errno.EINVAL, "settings_json is too long or too deep")
    try:
        text.encode()
        fields = json.loads(text or "{}")
    except ValueError as error:
        raise FsError(errno.EINVAL, "settings_json is not JSON") from error
    if not isinstance(fields, dict):
        raise FsError(errno.EINVAL, "settings_json is not a JSON object")
    return fields


def _field(fields: dict[str, object], name: str, default: int, maximum: int) -> int:
    value = fields.get(name, default)
    if type(value) is not int or not 0 <= value <= maximum:
        raise FsError(errno.EINVAL, f"settings_json: {name} must be a whole number from 0 to {maximum}")
    return value
