"""Walks from several directories up to their root, and visits each directory once.

A file may have names in 65,000 directories, and each of these may be 2,000 levels deep. So one walk covers only a part of such
a file's directories, and each caller needs an answer for the rest.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from keelfs.core.errors import CorruptState
from keelfs.core.model import DEPTH_MAX

#: A walk takes no further start once it has counted this many starts and directories. Any two directories fit.
REACH: Final = DEPTH_MAX + 96
#: Only a cycle has more. The trash and lost+found add a few levels to DEPTH_MAX.
LEVELS: Final = range(2 * DEPTH_MAX)
UNLIMITED: Final = sys.maxsize


def climb(starts: Iterable[int], parent_of: Callable[[int], int], reach: int = REACH) -> Iterator[tuple[int, list[int]]]:
    """Each start within reach, with the directories from it upwards that no earlier start has led to. `parent_of` gives 0 for
    a root. Raises CorruptState for a cycle."""
    seen = {0}
    for count, start in enumerate(starts):
        if count + len(seen) > reach:
            return
        chain, number = [], start
        while number not in seen:
            seen.add(number)
            chain.append(number)
            number = parent_of(number)
        if number in chain:
            raise CorruptState(f"directory {number} is its own ancestor")
        yield start, chain
