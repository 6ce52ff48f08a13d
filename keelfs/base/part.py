"""Divides the work of a command among processes that never talk to each other: `--part I/N`.

A hash of an item's key decides which part owns the item. So the assignment depends neither on the order of a listing nor on the
other items, and a part gets the same items when it runs again, even on another machine. Never change the hash, because the
parts of one job may run different releases.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from typing import Final, Self

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode


@dataclass(frozen=True, slots=True)
class Part:
    index: int  # from 0
    count: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `I/N`. Raises ClientError."""
        match = re.fullmatch(r"(\d{1,9})/(\d{1,9})", text, re.ASCII)
        if match is None or int(match[1]) >= int(match[2]):
            advice = "write I/N with I from 0 to N - 1: the three parts of a job are 0/3, 1/3 and 2/3"
            raise ClientError(f"{text[:40]!r} is not a part; {advice}", exit_code=ExitCode.USAGE)
        return cls(int(match[1]), int(match[2]))

    def owns(self, key: bytes) -> bool:
        """Whether this part owns the key. Exactly one of the `count` parts does."""
        return self.count == 1 or int.from_bytes(hashlib.blake2b(key, digest_size=8).digest()) % self.count == self.index


WHOLE: Final = Part(0, 1)
