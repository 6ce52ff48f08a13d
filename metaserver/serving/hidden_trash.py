"""Leaves those entries out of lookups and listings of the trash that do not exist for their owner (core/tree/old_places.py).

Only a request with complete credentials gets an answer that depends on them. Its client must not cache that answer. Any other
request gets what the owner can surely reach, because its client may show the answer to the owner later.
"""

from __future__ import annotations

from typing import Final

from keelfs.core import reads
from keelfs.core.model import Inode
from keelfs.core.tree.old_places import OldPlaces, has_hidden_entries
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.guard import Guard
from keelfs.protocol import wire
from keelfs.protos import meta_pb2

#: A page ends after this many directories of old places have been read. That takes about 10 ms.
_STEPS_MAX: Final = 1000


def _views(
    txn: ReadTxn, root: int, guard: Guard | None, directory: Inode, message: meta_pb2.Lookup | meta_pb2.ReadDir
) -> list[OldPlaces]:
    """Return the views that must all admit an entry: that of the grant's user, and that of the caller."""
    if not has_hidden_entries(directory):
        return []
    owner = directory.uid
    granted = guard.subtree.old_places(owner) if guard is not None else None
    if guard is not None and granted is not None and guard.grant.squash:
        return [granted]
    views = [] if granted is None else [granted]
    cred = wire.decode_cred(message.cred)
    if cred.uid == owner:
        views.append(OldPlaces(txn, root, owner, cred))
    elif cred.skip_checks or not message.HasField("cred"):
        views.append(OldPlaces(txn, root, owner, None))
    return views


def is_hidden(txn: ReadTxn, root: int, guard: Guard | None, entry: Inode, message: meta_pb2.Lookup) -> bool:
    """Whether a lookup must not find this entry of the trash. `root` is the root of the session."""
    if message.parent != entry.parent:  # "." or "..", from inside a removed tree
        return False
    return not all(view.admits(entry) for view in _views(txn, root, guard, reads.getattr(txn, entry.parent), message))


def shown_page(
    txn: ReadTxn, root: int, guard: Guard | None, page: reads.Page, message: meta_pb2.ReadDir, response: meta_pb2.Response
) -> reads.Page:
    """Return the entries that the caller may see of a page with attributes, and say in `response` where the next page starts.

    The result may be empty before the end of the listing.
    """
    views = _views(txn, root, guard, page.directory, message)
    shown, eof = [], page.eof
    for entry in page.entries:
        assert entry.inode is not None
        if all(view.admits(entry.inode) for view in views):
            shown.append(entry if message.attrs else entry._replace(inode=None))
        # The two numbers of a name in the trash suffice as a position, and "." sorts after the "-" that follows them.
        response.next_after, response.next_name = entry.cookie, b"-".join(entry.name.split(b"-", 2)[:2]) + b"."
        if sum(view.steps for view in views) >= _STEPS_MAX:
            eof = eof and entry is page.entries[-1]
            break
    return reads.Page(page.directory, shown, eof)
