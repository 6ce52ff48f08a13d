"""Detects that a resuming client has seen changes that the state has lost in a rollback.

A restore or a recovery closes all sessions. But a promoted mirror, or a server that starts from an old copy of its disk, still
has the sessions, without their last changes. The clients would then write on top of lost data, and rely on locks and
allocations that the state does not have. A client that has lost nothing, such as a mount at the promoted mirror, keeps its
session.

`has_gone_back` compares the client's evidence with two states. The current state also reveals a loss in a promotion, but new
changes can hide the loss. They cannot alter the `Baseline`, which needs neither the session nor the files.

A false report gives a healthy client's writers EIO, so unreadable records are no evidence. Damage can still cause one if it
lowers a number but leaves it readable, as can a repair that resets the number. For the session counter, that affects only
sessions that have already ended. For the offset of versions (succession.py), it affects any client with open files.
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
        self.version: Final = store.index_written + succession.versions_ahead(store)
        self.next_session: int | None = None
        with contextlib.suppress(CorruptState):  # a damaged counter proves nothing
            self.next_session = numbers.counter(store, keys.NEXT_SESSION)

    def applies_to(self, attach: Attach) -> bool:
        """Whether the client comes from an earlier leadership of this Raft group."""
        # The sessions and versions of another Raft group can arrive during a leadership, when their volume moves.
        return attach.last_leadership != self.leadership and attach.last_leadership.startswith(self._group_prefix)


def has_gone_back(txn: ReadTxn, attach: Attach, baseline: Baseline | None, guard: Guard | None, *, knows_secret: bool) -> bool:
    """Whether the state has lost the client's session, one of its changes, or a change that it has seen in an open file.

    `knows_secret` says that the state has the session, and that the client has presented its secret.
    """
    # Skip files in snapshots, because a later snapshot may reuse their inode numbers.
    versions = {file.ino: file.version >> VERSION_SHIFT for file in attach.seen_files[:EVIDENCE_MAX] if is_live(file.ino)}
    if succession.is_offset_damaged(txn):
        versions.clear()
    if baseline is not None and baseline.applies_to(attach):
        # If the state has the session, a counter at or below its number is damaged.
        if not knows_secret and baseline.next_session is not None and attach.session >= baseline.next_session:
            return True
        # A proxy's streams outlast a failover, and then show this leader's changes. Only the last stream matters,
        # because a client stops reading from a proxy before it attaches elsewhere.
        if not attach.was_proxied and max(versions.values(), default=0) > baseline.version:
            return True
    return knows_secret and _lacks_change(txn, attach, versions, guard)


def _lacks_change(txn: ReadTxn, attach: Attach, versions: dict[int, int], guard: Guard | None) -> bool:
    """Whether the current state lacks a result of the session, or has an inode that is older than its entry in `versions`."""
    with contextlib.suppress(CorruptState):  # a damaged volume is read-only anyway
        if (session := reads.session(txn, attach.session)) is None:
            return False
        for seq in attach.logged_seqs[:EVIDENCE_MAX]:
            # The state keeps every result above `acked_seq`, so a missing result means that the change was lost.
            if seq > session.acked_seq and txn.get(keys.result(attach.session, seq)) is None:
                return True
        for ino, version in versions.items():
            inode = footprint.find(txn, ino)
            if inode is None or inode.volume != session.volume or (guard is not None and not guard.may_read(inode)):
                continue
            if inode.version < version:
                return True
    return False
