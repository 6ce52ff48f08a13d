"""Says what a volume would lose if the site of its servers and its store were lost now."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from keelfs.core.cluster import claims

if TYPE_CHECKING:
    from keelfs.admin.node.cluster_view import ClusterView
    from keelfs.protos import changelog_pb2


class Cover(NamedTuple):
    """A mirror with its own copy of a volume. `lacks_s`: the changes that it lacks, of metadata or data, were made within so
    many seconds. That is an upper bound, for the whole Raft group. With `mirror.in_part`, the mirror cannot be promoted, and
    only a dump gets the volume out of it."""

    mirror: changelog_pb2.KnownMirror
    lacks_s: float


def best_cover(view: ClusterView, volume: str) -> Cover | None:
    """The mirror that lacks the least of a volume of this Raft group. None if no mirror has all its data in a store of its
    own. A group without `nodes` knows no mirrors, so the caller must tell that case apart."""
    found = [Cover(one, one.lag_ms / 1000) for one in view.mirrors if claims.ALL in one.covers or volume in one.covers]
    return min(found, key=lambda one: (one.lacks_s, one.mirror.in_part), default=None)
