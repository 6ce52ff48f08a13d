"""Says what a volume would lose with its site, and has the mirrors' messages that the verdict recognizes. Pure."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.core.cluster import positions

if TYPE_CHECKING:
    from collections.abc import Iterable

    from keelfs.protos import changelog_pb2

# These texts are part of the protocol: the other site and the command line compare them, so do not reword them.
LACKS_BLOCKS: Final = "lacks blocks, or may lose them; run `keelfs mirror status` there"
#: Advice when the source no longer has the next records.
ANEW: Final = "rebuild this mirror with: keelfs mirror create --replace"
#: In place of a trouble, during a mirror's first minute.
STARTING: Final = "the copying process has not reported yet"


class MirrorCoverage(NamedTuple):
    """A mirror with its own copy of a volume. `lacks_s`: the changes that it lacks, of metadata or data, were made within so
    many seconds. That is an upper bound, for the whole Raft group. None: it lacks older data too, as `mirror.lacks` says. With
    `mirror.in_part`, the mirror cannot be promoted, and only a dump gets the volume out of it."""

    mirror: changelog_pb2.KnownMirror
    lacks_s: float | None


def lacks_s(mirror: changelog_pb2.KnownMirror) -> float:
    """The mirror's lag, or its silence if that is longer: a mirror that had everything may be gone by now."""
    return max(mirror.lag_ms, mirror.silent_ms) / 1000


def best_cover(mirrors: Iterable[changelog_pb2.KnownMirror], volume: str) -> MirrorCoverage | None:
    """The one of a Raft group's mirrors that lacks the least of a volume. None if none copies it to a store of its own."""
    copying = [one for one in mirrors if not one.announced and (positions.ALL in one.covers or volume in one.covers)]
    found = [MirrorCoverage(one, None if volume in one.lacks else lacks_s(one)) for one in copying]
    return min(found, key=_rank, default=None)


def _rank(one: MirrorCoverage) -> tuple[float, bool]:
    return math.inf if one.lacks_s is None else one.lacks_s, one.mirror.in_part
