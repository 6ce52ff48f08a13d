"""Decides when a proxy may answer a read from its own state (invariant L9).

The proxy needs a shared lease that covers the inode. Directories and hard-linked files need a lease of their own. Any other
file is covered by the lease on its directory. Before the leader grants the lease, it recalls any exclusive lease of another
session. From then on, every change of the inode waits until the proxy has applied the change. The lease ends with the link, or
when a mount gets the directory exclusively.

A snapshot never changes, so its mounts need no lease. A session that began without a leader may read only its snapshot.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from keelfs.core import footprint, reads
from keelfs.core.declaration import Depends
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import Inode
from keelfs.core.operations import SUBJECTS, requests_with
from keelfs.core.snapshots import catalog
from keelfs.core.snapshots.namespace import INO_BITS
from keelfs.core.tree import old_places
from keelfs.core.tree.loaded_trash import REMOVED
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.proxy.uplink import ATTACH_AGAIN, CurrentLink, Uplink
from keelfs.metaserver.session.local_sessions import FIRST_SESSION
from keelfs.metaserver.session.streams import Stream
from keelfs.protos import link_pb2, meta_pb2

#: The reads that depend only on the inode that they name, and on its entries.
READS: Final = requests_with(Depends.INODE)


def subject(kind: str, message: Any) -> int:
    """The inode that a read names; 0 if there is none."""
    number: int = getattr(message, SUBJECTS[kind]) if kind in SUBJECTS else 0
    return number


def is_in_snapshot(stream: Stream, ino: int) -> bool:
    """Whether the inode belongs to the snapshot that the stream has mounted."""
    return bool(stream.snapshot) and ino >> INO_BITS == catalog.slot_of(stream.snapshot)


def stays_in_snapshot(stream: Stream, kind: str, message: Any) -> bool:
    """Whether a read concerns only the snapshot that the stream has mounted."""
    return is_in_snapshot(stream, subject(kind, message)) and not (kind == "resolve" and b".." in message.path.split(b"/"))


def _reads_live(stream: Stream, kind: str, message: Any) -> bool:
    names_inode = subject(kind, message) != 0
    return kind == "list_removed" or (names_inode and not stays_in_snapshot(stream, kind, message))


def _covering_ino(inode: Inode) -> int:
    """The inode whose lease covers this one. A file with several names has no `parent`."""
    return inode.ino if inode.is_dir else inode.parent or inode.ino


class SharedLeases:
    """Defers a proxy's reads until it has the shared leases for them. Implements serving.queries.Obstacles."""

    def __init__(self, txn: ReadTxn, live: ReadTxn, link: CurrentLink) -> None:
        """`live` is the same state as `txn` without its snapshots, and is faster to read."""
        self._live = live
        self._txn = txn
        self._link = link

    def concerns(self, stream: Stream) -> bool:
        return True

    def defers(
        self, stream: Stream, request: meta_pb2.Request, kind: str, again: Callable[[bool], None], *, reported: bool
    ) -> bool:
        message, is_local = getattr(request, kind), stream.session >= FIRST_SESSION
        if kind == "lookup" and not is_local and self._covers_file(message.parent, message.name):
            return False  # fast path: the checks below would cost as much as the lookup itself
        if not (is_local or kind in READS) or not _reads_live(stream, kind, message):
            return False
        if (uplink := self._link.get()) is None:
            self._link.wait(partial(again, reported), stream)
            return True
        # A local session began while there was no leader. The leader does not know the session, so it must not read live data.
        if is_local:
            stream.end(ATTACH_AGAIN)
            asyncio.get_running_loop().call_soon(again, reported)
            return True
        ino = subject(kind, message)
        shared = uplink.shared
        allowed = (0, stream.session)  # leases for all sessions, or private to this one
        inodes = []
        is_unknown = False
        with contextlib.suppress(FsError, CorruptState):  # the read itself reports these
            if shared.get(ino) not in allowed:
                inodes += footprint.find_all(self._txn, [ino])
                # A missing inode was either removed, or is newer than this node's state. To find out, ask the leader: its
                # answer is delivered only after this node has caught up. `reported` is set on the retry after such an answer.
                is_unknown = not inodes and not reported
            if kind == "lookup":
                inodes += [reads.lookup(self._txn, ino, message.name), *old_places.deciding(self._live, ino, message.name)]
        needed = [_covering_ino(inode) for inode in inodes if inode.volume == stream.volume]
        missing = [number for number in needed if shared.get(number) not in allowed]
        if not missing and not is_unknown:
            return False
        share = link_pb2.Share(volume=stream.volume, session=stream.session, inodes=missing)
        uplink.ask(partial(_on_granted, uplink, share, again), share=share)
        return True

    def _covers_file(self, parent: int, name: bytes) -> bool:
        """Whether all sessions may read the directory, and the entry needs no lease of its own."""
        uplink = self._link.get()
        if uplink is None or uplink.shared.get(parent) != 0 or REMOVED.fullmatch(name):  # the trash needs the old place too
            return False
        return reads.is_only_name(self._live, parent, name)

    def hidden_among(self, stream: Stream, inodes: frozenset[int]) -> frozenset[int]:
        uplink = self._link.get()
        shared = uplink.shared if uplink else {}
        allowed = (0, stream.session)
        return frozenset([ino for ino in inodes if shared.get(ino) not in allowed and not is_in_snapshot(stream, ino)])


def _on_granted(uplink: Uplink, share: link_pb2.Share, again: Callable[[bool], None], item: link_pb2.LinkItem | None) -> None:
    if item is not None:
        for ino in share.inodes:
            uplink.shared.put(ino, share.session if item.shared.is_private else 0)
    again(item is not None)
