"""The directories that hold an inode, and walks from them up to their root that visit each directory once.

A file may have names in 65,000 directories, and each of these may be 2,000 levels deep. So one walk covers only a part of such
a file's directories, and each caller needs an answer for the rest.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final, TypeVar

from keelfs.core import codec, keys
from keelfs.core.codec import ChargedNames
from keelfs.core.errors import CorruptState
from keelfs.core.model import DEPTH_MAX, Inode
from keelfs.core.txn import ReadTxn

T = TypeVar("T")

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


def sums(amounts: dict[int, T], add: Callable[[T, T], T], parent_of: Callable[[int], int], reach: int = REACH) -> dict[int, T]:
    """The sum of the amounts at and below each directory that `climb` visits from those in `amounts`."""
    pending, found = dict(amounts), {}
    # A chain ends below a directory of an earlier one, so the reverse order visits each directory after all below it.
    for start, chain in reversed([*climb(amounts, parent_of, reach)]):
        if chain:
            total = found[start] = pending.pop(start)
            for number in chain[1:]:
                total = found[number] = add(total, pending.pop(number)) if number in pending else total
            top = parent_of(chain[-1])
            pending[top] = add(pending[top], total) if top in pending else total
    return found


def parents_of(txn: ReadTxn, inode: Inode, after: int = 0) -> Iterable[int]:
    """The directories that hold a name of the inode, each once, in order. Of a file with several names: those behind `after`,
    read as they are asked for, and no more than a walk can reach."""
    if inode.parent:
        return (inode.parent,)
    return (parent for parent, _ in islice(links_of(txn, inode.ino, after), REACH)) if has_links(inode) else ()


def links_of(txn: ReadTxn, ino: int, after: int = 0) -> Iterator[tuple[int, ChargedNames]]:
    """All directories behind `after` that hold names of a file with several names, in order."""
    for key, value in txn.scan(keys.links(ino), keys.link(ino, after)):
        yield keys.number_at(key, 9), codec.decode_names(value)


def has_links(inode: Inode) -> bool:
    """Whether the inode is a file with several names, which has a record per directory in place of `parent`."""
    return inode.nlink > 1 and not inode.is_dir
