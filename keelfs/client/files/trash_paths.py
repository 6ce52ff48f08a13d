"""The client's part in protecting the trash: says who asks for its names, and refuses changes through them.

Which names a user's directory in the trash has depends on the caller's groups (core/tree/old_places.py). So every lookup and
listing there goes to the server, and neither the client nor the kernel caches the names.

A removed file cannot be changed by its path in the trash, but a descriptor from before the removal works as on Linux. The
server cannot tell the two apart, and FUSE sends the same request for chmod and fchmod. But the kernel caches no name of an
entry, so a path that leads through one causes a lookup here. A change is therefore refused if the inode's entry has been looked
up, unless the inode was open before that. If the thread that looked it up changes such an inode, its system call decides.

A path that starts inside a removed tree causes no such lookup (removed_trees.py). There, every change needs a descriptor from
before the removal, and only a user who can reach the tree by its path in the trash may take names out of it.
"""

from __future__ import annotations

import errno
from typing import Final

from keelfs.base.bounded import BoundedMap
from keelfs.base.errors import FsError
from keelfs.client.attr import Attr, parent_of, with_flag
from keelfs.client.files.metadata_cache import MetadataCache
from keelfs.client.files.permission import enforced_cred, inode_of_descriptor, inodes_of_descriptors, is_identified
from keelfs.client.files.removed_trees import RemovedTrees, has_links
from keelfs.client.operations import Caller, DirItem
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.snapshots.numbering import split
from keelfs.protos import meta_pb2 as pb

_FOUND_MAX: Final = 50_000
_PIDS_MAX: Final = 16


def cred_for_names(owner: int, caller: Caller) -> pb.Cred:
    """Return the credentials for a lookup or a listing in a user's directory in the trash."""
    if caller.enforce:
        return pb.Cred(uid=caller.uid, gid=caller.gid, groups=caller.groups)
    if caller.uid != owner:  # the kernel has let the caller into a directory of mode 700, so it has root's capabilities
        return pb.Cred(uid=0, gid=0)
    return enforced_cred(caller) if is_identified(caller) else pb.Cred(uid=caller.uid, gid=caller.gid, skip_checks=True)


class TrashPaths:
    """Remembers what was reached by a path in the trash."""

    def __init__(self, cache: MetadataCache) -> None:
        self._cache = cache
        self._attrs = cache.attrs
        #: The entries that were looked up, and by which threads.
        self.found: BoundedMap[int, tuple[int, ...]] = BoundedMap(_FOUND_MAX)
        self._linked: BoundedMap[tuple[int, int], int] = BoundedMap(_FOUND_MAX)  # by inode and thread: its last directory
        self._opened: BoundedMap[int, None] = BoundedMap(_FOUND_MAX)  # the inodes that are open only by such paths
        self.trees = RemovedTrees(cache)
        #: The open inodes that no open has found outside of removed trees.
        self._opened_late: BoundedMap[int, None] = BoundedMap(_FOUND_MAX)

    def note_lookup(self, parent: int, attr: Attr, caller: Caller) -> Attr:
        """Note the result of a lookup, and return it for the kernel, which caches no name with the flag TRASHED."""
        ino = attr.ino
        if attr.inode_flags & TRASHED:
            # The kernel repeats a lookup of the old name until it has dropped that, and may still get the removed inode.
            if parent == parent_of(attr) and caller.pid not in (pids := self.found.get(ino, ())):
                self.found.put(ino, (*pids[1 - _PIDS_MAX :], caller.pid))
        elif self.found and has_links(attr):
            # A file with several names has no parent, and may have a name outside the trash too. The attributes could go stale
            # while we asked the server where this directory is, so `locate_link` does that later.
            if not self.trees.is_outside(parent):
                self._linked.put((ino, caller.pid), parent)
                return with_flag(attr, TRASHED)
            self._linked.pop((ino, caller.pid), None)
        return attr

    def note_open(self, ino: int, caller: Caller) -> None:
        """Call this before a file or a directory is opened, and for a file after `locate_link`."""
        if self.trees.is_outside(ino):
            self.note_outside(ino)
        elif not self._is_open(ino):
            self._opened_late.put(ino, None)
        if not self.found:
            return
        if (ino, caller.pid) not in self._linked and not self._may_be_entry(ino):
            self._opened.pop(ino, None)
        elif not self._is_open(ino):
            self._opened.put(ino, None)

    def note_outside(self, ino: int) -> None:
        """Note that an open has found the inode in no removed tree."""
        if self._opened_late:
            self._opened_late.pop(ino, None)

    async def require_changeable(self, ino: int, caller: Caller, *, opens: bool = False) -> None:
        """Raise EPERM if the caller has reached the inode by a path in the trash, or by one inside a removed tree."""
        if (self.found or not self.trees.is_outside(ino)) and await self.is_sealed(ino, caller, opens=opens):
            raise FsError(errno.EPERM, f"inode {ino} is in the trash, where nothing can be changed; restore it first")

    async def is_sealed(self, ino: int, caller: Caller, *, opens: bool = False) -> bool:
        if await self._is_by_entry(ino, caller):
            return True
        return bool(await self.trees.top_of(ino)) and not await self._is_by_descriptor(ino, caller, opens=opens)

    async def _is_by_descriptor(self, ino: int, caller: Caller, *, opens: bool) -> bool:
        """Whether the caller uses a descriptor from before the removal of the inode's tree. False if /proc does not tell."""
        if ino in self._opened_late or not self._is_open(ino):
            return False
        if self._cache.kernel is None or await self._acts_on_descriptor(ino, caller):
            return True
        return opens and any(split(number)[1] == ino for number in inodes_of_descriptors(caller.pid) or ())  # as with /dev/fd/3

    async def _acts_on_descriptor(self, ino: int, caller: Caller) -> bool:
        used = None if self._cache.kernel is None else await inode_of_descriptor(caller.pid)
        return used is not None and split(used)[1] == ino  # below a junction, programs see more bits

    async def _is_by_entry(self, ino: int, caller: Caller) -> bool:
        if not self.found or (pids := self.found.get(await self._entry_of(ino, caller))) is None:
            return False
        if ino in self._opened or not self._is_open(ino):
            return True
        return caller.pid in pids and not await self._acts_on_descriptor(ino, caller)

    def for_listing(self, directory: int, items: list[DirItem]) -> list[DirItem]:
        """Leave out the attributes of files with several names in the trash, so that the kernel must look them up."""
        if self.trees.is_outside(directory):
            return items
        return [item._replace(attr=None) if item.attr and has_links(item.attr) else item for item in items]

    def _is_open(self, ino: int) -> bool:
        file = self._cache.files.get(ino)
        return (file is not None and file.opens > 0) or any(handle.ino == ino for handle in self._cache.handles.dirs.values())

    def _may_be_entry(self, ino: int) -> bool:
        """Whether the inode was looked up in the trash, and the cache does not show that it has been restored since."""
        return ino in self.found and ((attr := self._attrs.get_watched(ino)) is None or bool(attr.inode_flags & TRASHED))

    async def _entry_of(self, ino: int, caller: Caller) -> int:
        """Return the entry of the trash that is this inode or has it, or 0. Attributes that are not cached cost a request."""
        attr = self._attrs.get_watched(ino) or (await self.trees.ask(ino))[0]
        if attr is None:
            return 0
        if attr.inode_flags & TRASHED:
            return ino
        return await (self.locate_link(ino, caller) if has_links(attr) else self.trees.top_of(ino))

    async def locate_link(self, ino: int, caller: Caller) -> int:
        """Return the entry in which the caller has last looked up a file with several names, or 0.

        A lookup notes every directory that the cache cannot prove to be live. This forgets it unless it is in such an entry.
        """
        if (directory := self._linked.get(key := (ino, caller.pid))) is None:
            return 0
        if (top := await self.trees.top_of(directory)) in self.found:
            return top
        if self._linked.get(key) == directory:
            self._linked.pop(key, None)
        return 0
