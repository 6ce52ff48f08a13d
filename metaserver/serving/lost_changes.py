"""Detects that a resuming client has seen changes that the state has lost in a rollback.

A restore or a recovery closes all sessions. But a promoted mirror, or a server that starts from an old copy of its disk, still
has the sessions, without their last changes. The clients would then write on top of lost data, and rely on locks and
allocations that the state does not have. A client that has lost nothing, such as a mount at the promoted mirror, keeps its
session.

There are two checks, and each reports only what cannot happen without a rollback. `has_gone_back` looks for the client's
changes in the current state. It also works after a promotion, but new changes can hide a loss from it. `Baseline` compares with
the state at the start of the leadership, so it needs neither the session nor the files.
"""

from __future__ import annotations

import contextlib
import secrets
from typing import Final

from keelfs.core import footprint, keys, numbers, reads
from keelfs.core.cluster import succession
from keelfs.core.errors import CorruptState
from keelfs.core.snapshots.namespace import is_live
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.guard import Guard
from keelfs.metaserver.resources import ServerResources
from keelfs.protos.attr_layout import VERSION_SHIFT
from keelfs.protos.meta_pb2 import Attach
from keelfs.protos.session_limits import EVIDENCE_MAX


class Baseline:
    """The version and the session counter with which a leadership began.

    A leader begins with everything that earlier leaders of its Raft group have committed. So a client that comes from one of
    them can know a later version or session only if the state has lost it.
    """

    def __init__(self, resources: ServerResources) -> None:
        store = resources.store
        self._group_prefix = f"{resources.cluster_id()}/{resources.config.group}/"
        #: Random, because a server that starts from an old disk repeats Raft terms.
        self.leadership: Final = self._group_prefix + secrets.token_hex(8)
        # Not `index_applied`, because the empty entry that begins a term would hide the first lost change.
        self._version = store.index_written + succession.versions_ahead(store)
        self._next_session: int | None = None
        with contextlib.suppress(CorruptState):  # a damaged counter proves nothing
            self._next_session = numbers.counter(store, keys.NEXT_SESSION)

    def is_behind(self, attach: Attach) -> bool:
        """Whether an earlier leader gave the client a session or a version that this leadership did not inherit."""
        # The sessions and versions of another Raft group can arrive during a leadership, when their volume moves.
        if attach.last_leadership == self.leadership or not attach.last_leadership.startswith(self._group_prefix):
            return False
        if self._next_session is not None and attach.session >= self._next_session:
            return True
        if attach.was_proxied:  # a proxy's streams outlast a failover, and then show this leader's changes
            return False
        versions = [seen_file.version for seen_file in attach.seen_files[:EVIDENCE_MAX] if is_live(seen_file.ino)]
        return max(versions, default=0) >> VERSION_SHIFT > self._version


def has_gone_back(txn: ReadTxn, attach: Attach, guard: Guard | None) -> bool:
    """Whether the state lacks a change that the client has made, or has seen in an open file."""
    with contextlib.suppress(CorruptState):  # a damaged volume is read-only anyway
        if (session := reads.session(txn, attach.session)) is None:  # a local session, which cannot write
            return False
        for seq in attach.logged_seqs[:EVIDENCE_MAX]:
            # The state keeps every result above `acked_seq`, so a missing result means that the change was lost.
            if seq > session.acked_seq and txn.get(keys.result(attach.session, seq)) is None:
                return True
        for seen_file in attach.seen_files[:EVIDENCE_MAX]:
            # Skip files in snapshots, because a later snapshot may reuse their inode numbers.
            inode = footprint.find(txn, seen_file.ino) if is_live(seen_file.ino) else None
            if inode is None or inode.volume != session.volume or (guard is not None and not guard.may_read(inode)):
                continue
            if inode.version < seen_file.version >> VERSION_SHIFT:
                return True
    return False
