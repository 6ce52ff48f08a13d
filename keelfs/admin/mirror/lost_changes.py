"""The acknowledged changes that a cluster's successor never received, from the old cluster's own changelog."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.protos import changelog_pb2
from keelfs.rpc.admin_client import AdminClient
from keelfs.rpc.changes import Change

#: Operations that change no user's files: sessions, mirrors, and the cleanup of earlier removals.
_IGNORED_OPS: Final = frozenset({"open_session", "close_session", "forget_mirror", "sweep", "drop_clone", "repair"})


def require_replaced(client: AdminClient) -> changelog_pb2.MirrorStatusReply:
    """Return the mirror status of a replaced cluster, which names its successor. Raises ClientError if it was not replaced."""
    status = client.mirror_status()
    if not status.replaced_by:
        description = "is a mirror, and was not replaced" if status.is_mirror else "was not replaced: it still owns its data"
        raise ClientError(f"this cluster {description}")
    return status


def trimmed_through(client: AdminClient, status: changelog_pb2.MirrorStatusReply) -> int:
    """Return the last index that was trimmed from the changelog, if that has removed lost changes. Otherwise return 0."""
    first = client.changelog_stat().first
    return first - 1 if first > status.replaced_at + 1 else 0


def find(client: AdminClient, status: changelog_pb2.MirrorStatusReply) -> Iterator[Change]:
    """Yield the lost changes in order, and close the client at the end. Raises ClientError."""
    begin = max(status.replaced_at, trimmed_through(client, status))
    with closing(client):
        until = client.changelog_stat().last
        request = changelog_pb2.WatchRequest(after=begin, until=until, effective_only=True, once=True)
        for change in (change for batch in client.watch(request) for change in batch.changes):
            if change.op == "fence":
                return
            if change.op not in _IGNORED_OPS:
                yield Change.of(change)
