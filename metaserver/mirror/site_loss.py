"""Says what a volume would lose if the site of its servers and its store were lost now. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from keelfs.core.cluster import claims

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from keelfs.protos import changelog_pb2


class Cover(NamedTuple):
    """A mirror with its own copy of a volume. `lacks_s`: the changes that it lacks, of metadata or data, were made within so
    many seconds. That is an upper bound, for the whole Raft group. With `mirror.in_part`, the mirror cannot be promoted, and
    only a dump gets the volume out of it."""

    mirror: changelog_pb2.KnownMirror
    lacks_s: float


def lacks_s(mirror: changelog_pb2.KnownMirror) -> float:
    """The mirror's lag, or its silence if that is longer: a mirror that had everything may be gone by now."""
    return max(mirror.lag_ms, mirror.silent_ms) / 1000


def covers(mirrors: Iterable[changelog_pb2.KnownMirror]) -> dict[str, Cover]:
    """The best of a Raft group's mirrors for each volume that they name, and for `claims.ALL`."""
    worst_first = sorted([Cover(one, lacks_s(one)) for one in mirrors if not one.announced], key=_rank, reverse=True)
    return {volume: one for one in worst_first for volume in one.mirror.covers}


def best_cover(found: Mapping[str, Cover], volume: str) -> Cover | None:
    """The mirror that lacks the least of a volume, among `covers`. None if no mirror has all its data in a store of its own."""
    return min([found[name] for name in (claims.ALL, volume) if name in found], key=_rank, default=None)


def _rank(one: Cover) -> tuple[float, bool]:
    return one.lacks_s, one.mirror.in_part
