"""Limits of cache groups, which servers and members must agree on (docs/concepts/cache-groups.md)."""

import re
from typing import Final

NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
KEY_BYTES: Final = 32
WEIGHT_MAX: Final = 1_000_000
MEMBERS_MAX: Final = 4096
