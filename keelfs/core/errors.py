"""The two kinds of failure in the state machine.

FsError is an expected result: it is logged like success and never leaves a change behind. Any other exception inside `apply` is
a bug or damage. Those in DETERMINISTIC put the volume concerned into quarantine (quarantine.py); the others stop the process.
"""

from __future__ import annotations

import struct
from typing import Final

from keelfs.base.errors import FsError

__all__ = ["DETERMINISTIC", "CorruptState", "FsError"]


class CorruptState(Exception):
    """The stored state breaks an invariant or cannot be decoded."""


#: Exceptions that bugs and damage raise on all replicas alike. Errors of the host (disk, memory, stack depth) are not included,
#: because they may occur on one replica only.
DETERMINISTIC: Final = (
    CorruptState,
    LookupError,
    ValueError,
    TypeError,
    AttributeError,
    ArithmeticError,
    AssertionError,
    struct.error,
)
