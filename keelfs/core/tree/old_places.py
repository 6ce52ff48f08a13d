"""Decides which entries of the trash exist for their owner.

The modes of the trash's own directories keep out everybody but an entry's owner and root. For the owner, an entry exists only
if the owner may search every directory above its old place, both now and when it was removed. So the trash is no way past a
directory, whenever that was closed or opened.

 - Now: the way follows removed directories to their own old places.
 - Then: the removal has stored the gates of the way with the entry (trash.GATES), unless the owner removed it.
 - If a directory of the way is gone for good, the stored gates decide alone.
 - A removal before format 11 has stored no gates. After the format is raised, a digest of the way is recorded instead
   (ops/record_ways.py). The entry is left to root if its way differs from that, if it was passed over or comes from a dump, or
   if a directory of the way is gone.
 - A mount of a subdirectory starts below some directories, and these do not count.
"""

from __future__ import annotations

from typing import Final

from keelfs.core import codec, keys
from keelfs.core.cluster import formats
from keelfs.core.entry import Cred
from keelfs.core.inode import ancestors, gates
from keelfs.core.inode.gates import Gate
from keelfs.core.inode.inode_flags import IMMUTABLE, TRASH, TRASHED
from keelfs.core.inode.lookup import find
from keelfs.core.model import NAME_MAX, Inode
from keelfs.core.space import budgets
from keelfs.core.tree import trash
from keelfs.core.txn import ReadTxn

#: Decoding this many bytes of an ACL is as much work as reading a directory.
_ACL_BYTES_PER_STEP: Final = 64


def has_hidden_entries(directory: Inode) -> bool:
    """Whether this is the directory of an owner other than root in an hour of the trash."""
    return directory.flags & (TRASH | IMMUTABLE) == TRASH and directory.uid != 0


def deciding(txn: ReadTxn, parent: int, name: bytes) -> list[Inode]:
    """Return the directories whose permissions decide whether a name exists for its owner, if it is in the trash."""
    directory = find(txn, parent) if name[:1].isdigit() and len(name) <= NAME_MAX else None
    value = txn.get(keys.dentry(parent, name)) if directory is not None and has_hidden_entries(directory) else None
    return [] if value is None else list(filter(None, trash.walk_up(txn, trash.origin_of(name, None)[0])))


def gates_above(txn: ReadTxn, ino: int, uid: int) -> list[Gate]:
    """Return a user's gates above a directory, or none if the way to the volume's root is not known."""
    above = [*trash.walk_up(txn, ino)]
    return [] if above[-1] is None else gates.of_path(txn, above[1:], uid)


class OldPlaces:
    """The old places that the user `uid` can reach from the directory `top`. An instance is valid until the state changes.

    `cred` has the user's groups, and is None if they are unknown. `steps` counts the directories that were read.
    """

    def __init__(self, txn: ReadTxn, top: int, uid: int, cred: Cred | None) -> None:
        self._txn = txn
        self._top = top
        self._uid = uid
        self._cred = cred
        self._passes: dict[int, bool | None] = {}
        self._ways: dict[int, bytes] = {}
        self._bypassed: list[Gate] | None = None
        self.steps = 0

    def admits(self, entry: Inode) -> bool:
        """Whether an entry of the user's directory in the trash exists for the user."""
        passes = self._passes_now(trash.former_parent(self._txn, entry))
        if passes is None:
            passes = self._has_gates(entry)
        return passes and self.passed_then(entry)

    def _has_gates(self, entry: Inode) -> bool:
        """Whether the removal has stored the gates of an entry's way, if there were any."""
        owner_directory = find(self._txn, entry.parent)
        if owner_directory is not None and owner_directory.mode & trash.HAS_GATES:
            return True
        # The directory of the hour in which the format was raised has entries of both kinds.
        return (removal := budgets.find(self._txn, entry.ino)) is not None and removal.known_origin is not None

    def _has_recorded_way(self, entry: Inode) -> bool:
        """Whether the way to an entry's old place is the one that record_ways has found, or is about to find."""
        removal = budgets.find(self._txn, entry.ino)
        if removal is None:
            return False
        if removal.origin is None:
            reached = self._txn.get(keys.UNRECORDED)
            return reached is not None and codec.decode_counter(reached) < entry.ino
        if (old_place := trash.former_parent(self._txn, entry)) not in self._ways:
            self._ways[old_place] = trash.way_to(self._txn, old_place)
        return trash.NO_WAY != removal.origin.way == self._ways[old_place]

    def passed_then(self, entry: Inode) -> bool:
        """Whether the user passes the gates that the removal has stored."""
        lacks_gates = entry.flags & TRASHED and formats.has_0_6(self._txn) and not self._has_gates(entry)
        if lacks_gates and not self._has_recorded_way(entry):
            return False
        stored = self._txn.get(keys.xattr(entry.ino, trash.GATES)) if entry.xattr_list else None
        return all(gate.passes(self._cred) or gate in self._above_top() for gate in gates.decode(stored or b""))

    def _above_top(self) -> list[Gate]:
        if self._bypassed is None:
            self._bypassed = gates_above(self._txn, self._top, self._uid)
        return self._bypassed

    def _passes_now(self, ino: int) -> bool | None:
        """Whether the user may search a directory and its ancestors. None if the way ends at a deleted directory."""
        txn, visited = self._txn, list[int]()
        while ino not in self._passes:
            visited.append(ino)
            directory = find(txn, ino)
            if directory is None or not directory.nlink:
                self._passes[ino] = None
            elif len(visited) not in ancestors.LEVELS or not self._may_search(directory):  # a forged dump may have a cycle
                self._passes[ino] = False
            elif ino == self._top:
                self._passes[ino] = True
            elif directory.parent:
                ino = trash.former_parent(txn, directory)
            else:
                self._passes[ino] = True if txn.get(keys.detached(directory.volume, ino)) is None else None
        self.steps += len(visited)
        self._passes |= dict.fromkeys(visited, self._passes[ino])
        return self._passes[ino]

    def _may_search(self, directory: Inode) -> bool:
        self.steps += directory.attribute_bytes // _ACL_BYTES_PER_STEP if directory.acl else 0
        gate = gates.of_directory(self._txn, directory, self._uid)
        return gate is None or gate.passes(self._cred)
