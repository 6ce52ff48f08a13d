"""The acknowledged changes that a cluster's successor never received, from the old cluster's own changelog."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from keelfs.admin_client import AdminClient
from keelfs.base.errors import ClientError
from keelfs.changes import Change, Changes, Position
from keelfs.protos import changelog_pb2

#: Operations that change no user's files: sessions, mirrors, and the cleanup of earlier removals.
_PASSING: Final = frozenset({"open_session", "close_session", "forget_mirror", "sweep", "drop_clone", "repair"})


def require_replaced(client: AdminClient) -> changelog_pb2.MirrorStatusReply:
    """The status of a replaced cluster, with its successor. Raises ClientError if the cluster was not replaced."""
    standing = client.mirror_status()
    if not standing.replaced_by:
        what = "is a mirror, and was not replaced" if standing.is_mirror else "was not replaced: it still owns its data"
        raise ClientError(f"this cluster {what}")
    return standing


def unknown_after(client: AdminClient, standing: changelog_pb2.MirrorStatusReply) -> int:
    """The index after which the changelog begins, if earlier lost changes are unknown; 0 if all are known."""
    first = client.changelog_stat().first
    return first - 1 if first > standing.replaced_at + 1 else 0


def find(client: AdminClient, standing: changelog_pb2.MirrorStatusReply) -> Iterator[Change]:
    """The lost changes, in order. Closes the client at the end. Raises ClientError."""
    begin = max(standing.replaced_at, unknown_after(client, standing))
    with Changes(client, after=Position(begin), done=True, once=True) as changes:
        for change in changes:
            if change.op == "fence":
                return
            if change.op not in _PASSING:
                yield change
