"""Finds the PersistentVolume of Kubernetes that a directory belongs to, so that views can name what users know.

The CSI controller marks the directory of each claim. Root in a mount can change a mark, so it serves only for display.
"""

from __future__ import annotations

import contextlib
import re
from itertools import islice
from typing import Final

from keelfs.core import keys
from keelfs.core.errors import CorruptState
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn

MARK: Final = b"trusted.keelfs.claim"  # as in keelfs/csi/controller/catalog.py
_NAME: Final = re.compile(rb"[a-z0-9][a-z0-9-]{0,62}")
_LEVELS_MAX: Final = 64


def marked(txn: ReadTxn, directory: int) -> str:
    """The name of the PersistentVolume whose top directory this is; "" if there is none."""
    mark = txn.get(keys.xattr(directory, MARK)) or b""
    return mark.decode() if _NAME.fullmatch(mark) else ""


def containing(txn: ReadTxn, directory: int) -> str:
    """The same for any directory of a PersistentVolume. Claims do not nest, so a mark inside one is a copy."""
    found = ""
    with contextlib.suppress(CorruptState):  # it is gone, or damaged
        for ino, _ in islice(quotas.above(txn, directory), _LEVELS_MAX):
            found = marked(txn, ino) or found
    return found
