"""The storage class of new data, which the `write=` rule of the nearest policy names.

The volume's setting `write_classes` lists every class that such a rule has ever named. Clients ask for the class of a directory
only if that list is not empty. The servers presign an upload into a non-default class only if the class is on the list.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.errors import FsError
from keelfs.core.lifecycle import policy_index
from keelfs.core.lifecycle.classes import StoreClasses
from keelfs.core.model import Inode
from keelfs.core.settings import parse_object, write_classes_in
from keelfs.core.txn import ReadTxn

#: A virtual attribute of each directory. Its value is the result of `class_below`.
ATTRIBUTE: Final = b"system.keel.write_class"


def class_below(txn: ReadTxn, directory: Inode) -> str:
    """Return the class for new data in a directory, or "" for the store's default. Raises CorruptState."""
    policy = policy_index.policy_in(txn, directory.volume, directory.ino)
    return policy.write_class if policy is not None and is_allowed(txn, directory.volume, policy.write_class) else ""


def is_allowed(txn: ReadTxn, volume: int, name: str) -> bool:
    """Whether clients may upload into the non-default class `name`."""
    record = txn.get(keys.volume(volume))
    return record is not None and name in _allowed(record)


@lru_cache(64)
def _allowed(record: bytes) -> frozenset[str]:
    """Return the `write_classes` that the volume's current store supports. The volume may have moved to another cloud."""
    text = codec.decode_volume(0, record).settings_json
    try:
        classes, listed = StoreClasses.of(text), write_classes_in(parse_object(text))
    except FsError:  # fsck reports damaged settings
        return frozenset()
    return frozenset(name for name in listed if not classes.objection(name, for_new_data=True)) - {classes.default.name}
