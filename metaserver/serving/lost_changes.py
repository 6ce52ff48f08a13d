"""Detects that a resuming client has seen changes that the state has lost in a rollback.

A restore or a recovery closes all sessions. But a promoted mirror, or a server that starts from an old copy of its disk, still
has the sessions, without their last changes. The clients would then write on top of lost data, and rely on locks and
allocations that the state does not have. A client that has lost nothing, such as a mount at the promoted mirror, keeps its
session.
"""

from __future__ import annotations

import contextlib

from keelfs.core import footprint, keys, reads
from keelfs.core.errors import CorruptState
from keelfs.core.snapshots.namespace import is_live
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.guard import Guard
from keelfs.protos.attr_layout import VERSION_SHIFT
from keelfs.protos.meta_pb2 import Attach
from keelfs.protos.session_limits import EVIDENCE_MAX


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
