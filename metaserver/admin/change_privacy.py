"""What a tenant may see of a change.

A tenant sees what happened inside its grant. If the grant names users, they see the changes in a directory only if they may
list it, and could list it at that time. The same holds for each directory up to the watched one. Above that, it is enough to
search the directories whose names they know. In a directory that no longer exists, they see only their own changes.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from keelfs.core import footprint
from keelfs.core.access.grant import components
from keelfs.core.cluster import formats
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.inode.permission import EXEC, READ
from keelfs.metaserver.admin.tenant import GrantScope
from keelfs.metaserver.changelog.lineage import Lineage
from keelfs.metaserver.changelog.path_history import Moment, PathHistory
from keelfs.metaserver.changelog.paths import Trail
from keelfs.protos import changelog_pb2

LIST: Final = READ | EXEC


class TenantView:
    """Confines the changes at or below the inode `below`, or those of a `lineage`, to a scope."""

    def __init__(self, scope: GrantScope, history: PathHistory, below: int, lineage: Lineage | None) -> None:
        self._scope = scope
        self._history = history
        self._below = below
        self._lineage = lineage
        self._named = frozenset(scope.along_named())
        self._is_finalized = formats.has_0_6(scope.txn)

    def confine(
        self, change: changelog_pb2.Change, trail: Trail, new_trail: Trail, moment: Moment, *, is_of_entry: bool
    ) -> tuple[bytes, bytes] | None:
        """Clear the hidden fields of a change, and return its two paths as they are shown. None if all of it is hidden.

        `is_of_entry` is set if the operation names a directory's entry, and not an inode.
        """
        scope = self._scope
        path, new_path = (self._shown_path(change, side, moment) for side in (trail, new_trail))
        if path is None and new_path is None:
            return None
        if path is None or (new_path is None and new_trail.through):
            change.inode, change.details_json = 0, "{}"
        elif scope.limits_users and not is_of_entry and change.op != "setattr" and not self._may_read(change):
            change.details_json = "{}"  # it may have the name of a snapshot, for example
        if not scope.is_own(change.identity):
            change.session, change.client = 0, ""
        if not scope.knows_machine(change.identity):
            change.machine = ""
        return path or b"", new_path or b""

    def _shown_path(self, change: changelog_pb2.Change, trail: Trail, moment: Moment) -> bytes | None:
        """Return a trail's path, or None if it is hidden. For a grant with users, it starts as in the request."""
        scope = self._scope
        if not scope.shows(trail):
            return None
        if not scope.limits_users:
            return trail.path
        if moment.entry <= self._history.forgotten_permissions:
            return None
        names, through = components(trail.path), trail.through
        end = len(names) if trail.path else len(through) - (through[-1] == change.inode)  # of the directories that hold it
        top = through.index(scope.subtree.top)
        for depth, spelled in self._starts(through, moment):
            # The start is checked even if it is the changed inode itself, because a forged cursor can name any file.
            is_listed = all(self._allows(change, ino, LIST, moment) for ino in through[depth : max(end, depth + 1)])
            if depth >= top and is_listed and self._reaches(change, through[top : depth + 1], moment):
                return trail.path and b"/" + b"/".join(spelled + names[depth:])
        return None

    def _starts(self, through: tuple[int, ...], moment: Moment) -> Iterator[tuple[int, list[bytes]]]:
        """Yield the positions in a trail of the directories that the request names, each with its names there."""
        lineage, named = self._lineage, components(self._scope.named)
        for depth, ino in enumerate(through):
            if lineage is not None and lineage.is_entry(ino, lineage.name, moment):
                yield depth, named[:-1]
            elif ino == self._below or (lineage is not None and lineage.holds(ino, moment)):
                yield depth, named

    def _reaches(self, change: changelog_pb2.Change, way: tuple[int, ...], moment: Moment) -> bool:
        """Whether the users could get to the last of these directories. A secret name may be all that protects it."""
        scope, lineage, last = self._scope, self._lineage, way[-1]
        is_known = last in self._named or (lineage is not None and (last in lineage.parents or last in lineage.holders))
        if not is_known:
            directory = footprint.find(scope.txn, last)
            is_known = directory is None or scope.subtree.owns(directory)
        return all(
            self._allows(change, ino, EXEC if is_known or child in self._named else LIST, moment)
            for ino, child in pairwise(way)
        )

    def _allows(self, change: changelog_pb2.Change, ino: int, mask: int, moment: Moment) -> bool:
        """Whether the users have these permissions for a directory, and had them at the time of the change."""
        subtree, history = self._scope.subtree, self._history
        directory = footprint.find(self._scope.txn, ino)
        if directory is None:
            is_allowed = self._is_own(change)
        elif mask == EXEC:
            is_allowed = subtree.permits(directory, mask)
        elif not directory.is_dir or directory.flags & TRASH or subtree.hides(directory):
            is_allowed = False
        elif self._is_finalized and moment.entry > history.finalized:
            is_allowed = subtree.permits(directory, mask)
        else:  # 0.5.0 has not recorded whether the directory was closed to others then
            is_allowed = subtree.owns(directory)
        return is_allowed and ((former := history.former_permissions(ino, moment)) is None or subtree.permitted(former, mask))

    def _may_read(self, change: changelog_pb2.Change) -> bool:
        """Whether the users may see the details of a change of an inode."""
        inode = footprint.find(self._scope.txn, change.inode)
        return self._is_own(change) or (inode is not None and self._scope.subtree.owns(inode))

    def _is_own(self, change: changelog_pb2.Change) -> bool:
        return change.HasField("uid") and change.uid in self._scope.grant.users
