"""The live state with the snapshots of users in it, as `DIRECTORY/.snapshots/NAME`: a ReadTxn for queries, guards and clones.

An inode of a snapshot has a number of its own, with the snapshot's slot in the upper bits. So clients treat it as any other
inode, programs tell a file from its old version, and no table has to survive a takeover. Operations cannot reach these numbers,
because they read the plain state.

`.snapshots` can be looked up while the directory has a snapshot, but is not listed. A real entry of that name hides it.
"""

from __future__ import annotations

import stat
from collections.abc import Iterator
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.errors import CorruptState
from keelfs.core.inode import ancestors
from keelfs.core.model import DIRECTORY_SIZE, DIRECTORY_TYPE, FIRST_COOKIE, Ino, Inode
from keelfs.core.result import Arrivals
from keelfs.core.snapshots import catalog, history
from keelfs.core.snapshots.catalog import SLOTS, Scope, Snapshot
from keelfs.core.snapshots.numbering import INO_BITS as INO_BITS
from keelfs.core.snapshots.numbering import is_live as is_live
from keelfs.core.snapshots.numbering import split as split
from keelfs.core.snapshots.view import SnapshotView
from keelfs.core.txn import ReadTxn

NAME: Final = b".snapshots"
#: The slot of the directories `.snapshots`. The rest of such a number is the directory that has the snapshots.
_LIST: Final = SLOTS.stop
_LIVE: Final = bytes(2)
_REMEMBERED_MAX: Final = 8192


def number_in(slot: int, ino: int) -> Ino:
    """The number of an inode in the snapshot with this slot."""
    return Ino(slot << INO_BITS | ino)


def list_of(directory: int) -> Ino:
    """The number of a directory's `.snapshots`."""
    return number_in(_LIST, directory)


def root_of(snapshot: Snapshot) -> Ino:
    return number_in(snapshot.slot, snapshot.directory)


def is_list(ino: int) -> bool:
    """Whether this is the number of a `.snapshots`."""
    return ino >> INO_BITS == _LIST


def spelled_out(name: bytes) -> tuple[bytes, ...]:
    """The three names for which `DIRECTORY@NAME` stands in a URL. Empty for a name of another form."""
    directory, _, snapshot = name.rpartition(b"@")
    return () if {directory, snapshot} & {b"", b".", b".."} else (directory, NAME, snapshot)


def has_list(txn: ReadTxn, directory: Inode | None) -> bool:
    """Whether a live directory has a `.snapshots`."""
    return directory is not None and directory.nlink > 0 and catalog.head(txn, directory.volume, directory.ino).shown > 0


def entries_of(txn: ReadTxn, one: Snapshot, directory: Inode | None) -> Arrivals:
    """The entries that come and go with a snapshot, for the caches of mounts. Call it while the catalog lacks the snapshot."""
    if one.scope is not Scope.USER:
        return ()
    listing = _list_inode(txn, one.volume, one.directory)
    return (listing, one.name), *([] if directory is None or has_list(txn, directory) else [(directory, NAME)])


class WithSnapshots:
    """The live state plus `.snapshots`. Valid however `txn` changes between two calls; for one thread at a time."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._get = txn.get
        self._views: dict[int, SnapshotView] = {}  # by the numbers of inodes that were found in a snapshot

    def get(self, key: bytes, /) -> bytes | None:
        # A key of an inode is a kind (1 byte), its number (8, of which the first 2 are the slot), and a rest, such as a name.
        if key[1:3] == _LIVE or key[0] not in history.KINDS:
            value = self._get(key)
            return self._entry_of_list(key) if value is None and key[9:] == NAME else value
        number = int.from_bytes(key[1:9])
        view = self._views.get(number)
        if view is None or not view.exists():
            if (value := self._get(key)) is not None:  # see `may_be_live`
                return value
            if number >> INO_BITS == _LIST:
                return self._in_list(split(number)[1], key)
            if (view := self.view_of(number)) is None:
                return None
        value = view.get(_renumbered(key, _LIVE))
        return None if value is None else self._shown(view, number, key[:1], value)

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        if prefix[1:3] == _LIVE or prefix[0] not in history.KINDS or len(prefix) < len(keys.inode(0)):
            return self._txn.scan(prefix, after)
        slot, ino = split(number := keys.number_at(prefix))
        if slot == _LIST:
            return iter([pair for pair in self._listing(ino) if pair[0].startswith(prefix) and pair[0] > after])
        if (view := self.view_of(number)) is None:
            return self._txn.scan(prefix, after)
        pairs = view.scan(_renumbered(prefix, _LIVE), _renumbered(after, _LIVE) if after else b"")
        kind, upper = prefix[:1], prefix[1:3]
        return ((_renumbered(key, upper), self._shown(view, number, kind, value)) for key, value in pairs)

    def names(self, number: int, after: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The names of a directory that are greater than `after`, with their entries. Each step takes a bounded time, and may
        yield an empty entry for a name that the directory lacks."""
        slot, ino = split(number)
        if slot == _LIST and (directory := self._live(ino)) is not None:
            prefix = keys.snapshot_name(directory.volume, ino, b"")
            names = (key[len(prefix) :] for key, _ in self._txn.scan(prefix, prefix + after))
            return ((name, self._in_list(ino, keys.dentry(number, name)) or b"") for name in names)
        if not slot or (view := self.view_of(number)) is None:
            return ((key[9:], value) for key, value in self._txn.scan(keys.dentries(number), keys.dentry(number, after)))
        pairs = view.dentries(ino, keys.dentry(ino, after))
        return ((key[9:], value and self._shown(view, number, keys.DENTRY, value)) for key, value in pairs)

    def may_be_live(self, ino: int) -> bool:
        """Like `is_live`, but also true for a live inode above INO_BITS. Restores and promotions can skip that far."""
        return is_live(ino) or self._get(keys.inode(ino)) is not None

    def is_read_only(self, ino: int) -> bool:
        """Whether this is a `.snapshots` that exists, or an inode below one."""
        return not self.may_be_live(ino) and self.get(keys.inode(ino)) is not None

    # --- inside a snapshot ----------------------------------------------------------------------------------------------

    def view_of(self, number: int) -> SnapshotView | None:
        """The snapshot that an inode belongs to, if it still exists. A directory must be inside it. Whether a file is inside
        is left to the guard while the file has not changed: a session without a guard may read all live files anyway."""
        view = self._views.get(number)
        if view is not None and view.exists():
            return view
        slot, ino = split(number)
        past = history.find(self._txn, ino)
        owner = past or self._live(ino)
        snapshot = catalog.in_slot(self._txn, owner.volume, slot) if owner is not None and slot in SLOTS else None
        if snapshot is None or snapshot.scope is not Scope.USER:
            return None
        if past is not None and past.newest >= snapshot.number and not any(span.has(snapshot) for span in past.spans):
            return None  # the view would read a version that was saved for another snapshot, such as a backup's
        view = SnapshotView(self._txn, snapshot)
        inode = view.inode(ino)
        passed = None if inode is None else self._ancestors(view, inode) if inode.is_dir else [ino]
        if passed is None:
            return None
        for one in passed:
            self._remember(number_in(slot, one), view)
        return view

    def _remember(self, number: int, view: SnapshotView) -> None:
        if len(self._views) >= _REMEMBERED_MAX:
            self._views.clear()
        self._views[number] = view

    def _ancestors(self, view: SnapshotView, start: Inode) -> list[int] | None:
        """The directories from `start` up to one that is known to be in the snapshot. None if `start` is outside it."""
        snapshot, passed = view.snapshot, list[int]()
        inode: Inode | None = start
        while inode is not None:
            passed.append(inode.ino)
            known = self._views.get(number_in(snapshot.slot, inode.ino))
            if inode.ino == snapshot.directory or (known is not None and known.snapshot.number == snapshot.number):
                return passed
            if len(passed) not in ancestors.LEVELS:
                raise CorruptState(f"directory {inode.ino} is its own ancestor")
            inode = None if inode.flags & catalog.LEFT_OUT[snapshot.scope] else view.inode(inode.parent)
        return None

    def _shown(self, view: SnapshotView, number: int, kind: bytes, value: bytes) -> bytes:
        """The value of a key of the inode `number`, with the inode numbers that it has here."""
        upper = number >> INO_BITS << INO_BITS
        ino = number - upper
        if kind == keys.INODE:
            if ino == view.snapshot.directory:
                return codec.with_parent(value, list_of(ino) if has_list(self._txn, self._live(ino)) else 0)
            parent = codec.inode_parent(value)
            return codec.with_parent(value, parent and upper | parent)
        if kind in history.ENTRIES:
            child = upper | codec.entry_ino(value)
            self._remember(child, view)  # the caller asks for it next
            return codec.with_entry_ino(value, child)
        if kind == keys.TREE:  # without limits: neither its old quota nor those above it apply
            account = codec.decode_account(value)
            parent = 0 if ino == view.snapshot.directory else upper | account.parent
            return codec.encode_usage(parent, account.bytes, account.files, account.dirs, account.height)
        return value

    # --- `.snapshots` ---------------------------------------------------------------------------------------------------

    def _live(self, ino: int) -> Inode | None:
        value = self._txn.get(keys.inode(ino))
        return None if value is None else codec.decode_inode(ino, value)

    def _entry_of_list(self, key: bytes) -> bytes | None:
        directory = self._live(keys.number_at(key)) if key[:1] == keys.DENTRY else None
        return codec.encode_dentry(list_of(keys.number_at(key)), DIRECTORY_TYPE, 0) if has_list(self._txn, directory) else None

    def _in_list(self, ino: int, key: bytes) -> bytes | None:
        directory = self._live(ino)
        if directory is None or not has_list(self._txn, directory):
            return None
        if key[:1] == keys.INODE:
            return codec.encode_inode(_list_inode(self._txn, directory.volume, ino))
        if key[:1] == keys.TREE:
            return codec.encode_usage(0, 0, 0, 0, 0)
        one = catalog.by_name(self._txn, directory.volume, ino, key[9:]) if key[:1] == keys.DENTRY else None
        if one is None or one.scope is not Scope.USER:
            return None
        return codec.encode_dentry(root_of(one), DIRECTORY_TYPE, one.number)

    def _listing(self, ino: int) -> list[tuple[bytes, bytes]]:
        directory = self._live(ino)
        found = catalog.of_directory(self._txn, directory.volume, ino) if directory is not None else []
        return [
            (keys.listing(list_of(ino), one.number), codec.encode_listing(root_of(one), DIRECTORY_TYPE, one.name))
            for one in found
            if one.scope is Scope.USER
        ]


def _list_inode(txn: ReadTxn, volume: int, directory: int) -> Inode:
    """Build the inode of a directory's `.snapshots`. Anyone who may enter the directory may list it."""
    head = catalog.head(txn, volume, directory)
    newest = head.newest[Scope.USER]
    times = [newest and catalog.known(txn, volume, newest).created_ns] * 4
    fixed = (stat.S_IFDIR | 0o555, 0, 0, 2 + head.shown, DIRECTORY_SIZE, volume, directory, 0, 0)
    return Inode._make((list_of(directory), *fixed, newest + FIRST_COOKIE, *times, head.version, 0, 0, 0, 0, 0, 0))


def _renumbered(key: bytes, upper: bytes) -> bytes:
    """A key of an inode, or the beginning of one, for the same inode in the slot with these two bytes."""
    kind = key[:1]
    return kind + upper + (key[3:9] + upper + key[11:] if kind == keys.LINK and key[9:] else key[3:])
