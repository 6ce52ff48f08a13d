"""Saves the value of a key at its first change after a snapshot that contains its inode.

Operations are unaware of this. They write through a Preserver, which remembers the overwritten values, and after each operation
saves those that a snapshot needs. A saved chunk holds references to its slices, and a saved inode to its ACLs, as in a clone.
If the operation has just freed such a slice or ACL, the Preserver restores it.

A snapshot of a directory contains an inode below that directory if the snapshot was created after the inode's last change.
Older snapshots that contain the inode are listed in its *history* (history.py). The history is updated whenever the inode
changes, which includes every change of its names. So a file that was moved, linked or removed stays in exactly the snapshots
that contained it, and a file newer than all snapshots needs no walk up the tree.

One operation can change thousands of keys, such as the accounts of all ancestors or the chunks of a file. So saving is a
generator, which yields after each visited directory and each saved key. The caller may pause there (machine.steps).
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from functools import lru_cache
from itertools import islice
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.data import extents, slices
from keelfs.core.errors import CorruptState
from keelfs.core.inode import acl_store, ancestors
from keelfs.core.model import Inode, Usage
from keelfs.core.snapshots import catalog, history, removal
from keelfs.core.snapshots.catalog import ANYWHERE, LEFT_OUT, Scope, marks
from keelfs.core.snapshots.history import History, SavedVersion, Span
from keelfs.core.txn import ReadTxn, WriteTxn
from keelfs.core.write_buffer import merge

#: One log entry visits at most _REACH directories, and _PARENTS_MAX parents of a file. Beyond that, the inode's history becomes
#: *vague*, which means that the inode is kept for all snapshots of the volume.
_REACH: Final = 2 * ancestors.REACH
_PARENTS_MAX: Final = 64
#: Once a log entry has recorded this many changes of directories, the histories of further directories become vague. This
#: bounds the entry's writes, which are committed in one step.
_NOTES_MAX: Final = 4096
_SLOWDOWN: Final = 5
#: The kinds of keys whose old values are remembered. Besides the keys that snapshots keep, these are the inline data, digests
#: and ACLs that may have to be restored, and the histories, because removing a snapshot changes them.
_WATCHED: Final = history.KINDS + keys.INLINE + keys.DIGESTS + keys.ACL + keys.HISTORY
_ALL_SNAPSHOTS: Final = (Span(ANYWHERE, 0, 0, keys.U64_MAX),)
#: Cached, because most log entries change the accounts of the same directories as the previous entry.
_decode_inode: Final = lru_cache(1024)(codec.decode_inode)


def is_needed(txn: ReadTxn, volume: int) -> bool:
    """Whether a log entry for this volume may change what a snapshot contains. Volume 0 means any volume."""
    if not volume:
        return next(txn.scan(keys.SNAPSHOT), None) is not None
    value = txn.get(keys.snapshot_head(volume, ANYWHERE))
    return value is not None and catalog.decode_head(value).total > 0


def slowdown(txn: ReadTxn, volume: int) -> int:
    """How many times longer removing a file may take in this volume, because its keys must be saved."""
    return _SLOWDOWN if is_needed(txn, volume) else 1


class _StateBefore:
    """A view of the state before the current operation. A scan must stay within the keys of one inode."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        #: The previous values of the keys that the operation has written, grouped by the number in the key.
        self.replaced: dict[bytes, dict[bytes, bytes | None]] = {}

    def get(self, key: bytes, /) -> bytes | None:
        replaced = self.replaced.get(key[1:9], {})
        return replaced[key] if key in replaced else self._txn.get(key)

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        replaced = self.replaced.get(prefix[1:9], {}).items()
        old_pairs = sorted([pair for pair in replaced if pair[0].startswith(prefix) and pair[0] > after])
        return merge(old_pairs, self._txn.scan(prefix, after))

    def inode(self, ino: int) -> Inode | None:
        value = self.get(keys.inode(ino))
        return None if value is None else _decode_inode(ino, value)


class Preserver:
    """A WriteTxn that preserves the values that one log entry overwrites.

    `volume` and `version` are the entry's, and volume 0 means any volume. Snapshots that the entry itself creates show the
    state at its end, so nothing is saved for them.
    """

    def __init__(self, txn: WriteTxn, volume: int, version: int) -> None:
        self._txn = txn
        self._last = catalog.first_number(version) - 1
        self._before = _StateBefore(txn)
        self._histories: dict[int, History | None] = {}  # up-to-date histories; None if the inode is in no snapshot
        # The snapshots that contain each directory. No operation can change that, so this cache is valid for the whole entry.
        self._containing: dict[int, tuple[Span, ...]] = {0: ()}
        # An upper bound on the numbers of the snapshots that may need saved versions.
        self._newest = catalog.head(txn, volume, ANYWHERE).newest[0] if volume else self._last
        self._charges: dict[tuple[int, int], list[Usage]] = {}
        # These two caches are valid for one operation only, because the next may delete a snapshot.
        self._newest_up_to: dict[tuple[int, int, int, int], int] = {}  # by volume, directory, scope and last number
        self._is_removing: dict[int, bool] = {}  # removal.has_work, by volume
        self._notes = 0

    def get(self, key: bytes, /) -> bytes | None:
        return self._txn.get(key)

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        return self._txn.scan(prefix, after)

    def put(self, key: bytes, value: bytes, /) -> None:
        if key[0] in _WATCHED:
            self._remember(key)
        self._txn.put(key, value)

    def delete(self, key: bytes, /) -> None:
        if key[0] in _WATCHED:
            self._remember(key)
        self._txn.delete(key)

    def _remember(self, key: bytes) -> None:
        replaced = self._before.replaced.setdefault(key[1:9], {})
        if key not in replaced:
            replaced[key] = self._txn.get(key)

    def discard(self) -> None:
        """Save nothing for the last operation, so that its changes show in the snapshots too. Used for repairs."""
        self._before.replaced.clear()
        self._histories.clear()

    def save(self) -> Iterator[None]:
        """Save the values replaced since the last call, if a snapshot needs them. The caller must exhaust the generator."""
        histories = self._histories
        self._newest_up_to.clear()
        self._is_removing.clear()
        for number, replaced in self._before.replaced.items():
            ino = int.from_bytes(number)
            for key, old in replaced.items():
                if key[0] not in history.KINDS:
                    if key[:1] == keys.HISTORY:
                        histories.pop(ino, None)
                elif histories.get(ino, True) is not None and (new := self._txn.get(key)) != old:  # None: in no snapshot
                    if ino not in histories:
                        histories[ino] = yield from self._update_history(ino)
                    if (inode_history := histories[ino]) is not None and _needs_saving(inode_history, key, old, new):
                        self._save_once(key, old, inode_history)
                        yield
        self._before.replaced.clear()
        while self._charges:
            (volume, snapshot), weights = self._charges.popitem()
            catalog.charge(self._txn, volume, snapshot, Usage(*map(sum, zip(*weights, strict=True))))
            yield

    # --- which snapshots contain an inode -----------------------------------------------------------------------------

    def _update_history(self, ino: int) -> Generator[None, None, History | None]:
        """Update and return the history of an inode that is being changed.

        If snapshots contain the inode that its history does not list yet, they are added, and the old inode is saved for them.
        """
        txn, old = self._txn, history.find(self._txn, ino)
        if (old is not None and old.newest >= self._newest) or (value := self._before.get(keys.inode(ino))) is None:
            return old
        # Snapshots numbered `first` or higher show the inode as it was before this operation, and are not in its history yet.
        first = max(catalog.first_number(codec.inode_version(value)), old.newest + 1 if old else 0)
        if first > self._newest:
            return old
        inode = codec.decode_inode(ino, value)
        volume = inode.volume
        spans: tuple[Span, ...] | None
        if inode.is_dir:
            spans = _ALL_SNAPSHOTS if self._notes > _NOTES_MAX else (yield from self._of_directory(ino))
        elif not inode.parent or (spans := self._containing.get(inode.parent)) is None:
            spans = yield from self._of_parents(inode)
        yield
        recent = spans and _clipped(spans, first, self._last, 0 if inode.is_dir else marks(inode))
        added = {span: number for span in recent if (number := self._newest_in(volume, span))}
        if not added:
            return old
        live_spans = [span for span in (old.spans if old else ()) if self._newest_in(volume, span)]
        spans = history.merge_spans(txn, volume, [*live_spans, *added]) if live_spans or len(added) > 1 else tuple(added)
        new = History(volume, max(added.values()), inode.next_cookie, spans)
        history.store(txn, ino, old, new)
        self._save(keys.inode(ino), self._with_own_acls(inode) if inode.acl or inode.default_acl else value, new)
        # Snapshots of several directories may contain the inode. List the change under the newest snapshot of each, because a
        # diff reads only the lists of one directory's snapshots.
        for number in sorted({*added.values()} - {new.newest}):
            history.note_change(txn, volume, keys.inode(ino), number)
            self._notes += inode.is_dir
        return new

    def _newest_in(self, volume: int, span: Span) -> int:
        """Like history.newest_in, but cached, so that all files of a run share one scan."""
        key = volume, span.directory, span.scope, span.last
        if (newest := self._newest_up_to.get(key)) is None:
            newest = self._newest_up_to[key] = next(catalog.numbers(self._txn, *key), 0)
        return newest if newest >= span.first else 0

    def _of_parents(self, inode: Inode) -> Generator[None, None, tuple[Span, ...]]:
        parents = list(islice(ancestors.parents_of(self._before, inode), _PARENTS_MAX + 1))
        if len(parents) == 1:
            return (yield from self._of_directory(parents[0]))
        if len(parents) > _PARENTS_MAX:
            return _ALL_SNAPSHOTS
        spans: tuple[Span, ...] = ()
        for parent in parents:
            spans = history.merge_spans(self._txn, inode.volume, spans + (yield from self._of_directory(parent)))
            yield
        return spans

    def _of_directory(self, ino: int) -> Generator[None, None, tuple[Span, ...]]:
        """All snapshots that contain a directory."""
        txn = self._txn
        chain: list[Inode] = []
        while (spans := self._containing.get(ino)) is None and len(self._containing) + len(chain) < _REACH:
            if (inode := self._before.inode(ino)) is None:
                raise CorruptState(f"directory {ino} is referenced but missing")
            chain.append(inode)
            ino = inode.parent
            yield
        if spans is None:
            spans = _ALL_SNAPSHOTS
        for inode in reversed(chain):
            head = txn.get(keys.snapshot_head(inode.volume, inode.ino))
            encoded_history = txn.get(keys.history(inode.ino))
            spans = _of_child(spans, inode.ino, inode.version, inode.flags, head, encoded_history)
            if len(spans) > history.SPANS_MAX:
                spans = history.merge_spans(txn, inode.volume, spans)
            self._containing[inode.ino] = spans
            yield
        return spans

    # --- saving -------------------------------------------------------------------------------------------------------

    def _save_once(self, key: bytes, old: bytes | None, inode_history: History) -> None:
        if not self._is_saved(key, inode_history):
            self._save(key, old, inode_history)
            if old is not None and key[:1] == keys.CHUNK:
                self._own_slices(old)

    def _is_saved(self, key: bytes, inode_history: History) -> bool:
        """Whether the newest snapshot in the history already reads a saved version of the key.

        A version under a higher number can only belong to a deleted snapshot. So the slower scan for such a version is needed
        only while a deleted snapshot is being removed.
        """
        if self._txn.get(keys.version(key, inode_history.newest)) is not None:
            return True
        if inode_history.volume not in self._is_removing:
            self._is_removing[inode_history.volume] = removal.has_work(self._txn, inode_history.volume)
        return (
            self._is_removing[inode_history.volume] and history.find_version(self._txn, key, inode_history.newest) is not None
        )

    def _save(self, key: bytes, value: bytes | None, inode_history: History) -> None:
        history.save(self._txn, key, inode_history.newest, SavedVersion(inode_history.volume, value))
        self._charges.setdefault((inode_history.volume, inode_history.newest), []).append(history.weight(key, value))

    def _own_slices(self, chunk: bytes) -> None:
        """Take references to the slices of a saved chunk, and put back inline data and digests that the operation deleted."""
        refs, before = extents.slices(chunk), self._before
        inline = {ref.slice: data for ref in refs if ref.inline and (data := before.get(keys.inline(ref.slice))) is not None}
        slices.regain(self._txn, refs, inline)
        for key in [keys.digests(ref.slice) for ref in refs if not ref.inline]:
            if (digests := before.get(key)) is not None and self.get(key) is None:
                self._txn.put(key, digests)

    def _with_own_acls(self, inode: Inode) -> bytes:
        """Encode the inode after taking references to its ACLs. An ACL that was just deleted is recreated with a new number."""
        access, default = [
            number and acl_store.use(self._txn, inode.volume, acl_store.load_record(self._before, number).value)
            for number in (inode.acl, inode.default_acl)
        ]
        return codec.encode_inode(inode._replace(acl=access, default_acl=default))


def _clipped(spans: tuple[Span, ...], first: int, last: int, flags: int) -> list[Span]:
    """Clip the spans to the numbers from `first` to `last`, and drop the spans whose scope excludes an inode with `flags`."""
    return [
        Span(directory, scope, max(low, first), min(high, last))
        for directory, scope, low, high in spans
        if first <= high and low <= last and first <= last
        if not flags or directory == ANYWHERE or not flags & LEFT_OUT[Scope(scope)]
    ]


@lru_cache(1024)  # most log entries visit the same directories as the previous entry
def _of_child(
    parent_spans: tuple[Span, ...], ino: int, version: int, flags: int, head: bytes | None, encoded_history: bytes | None
) -> tuple[Span, ...]:
    """The snapshots that contain a directory: those of its parent, its own, and those in its history."""
    newest = () if head is None else catalog.decode_head(head).newest
    own_spans = [Span(ino, scope, 0, last) for scope, last in enumerate(newest) if last]
    # Pass the directory's own backup snapshots through the same filter as its parent's snapshots, because a flag such as NODUMP
    # excludes even the top directory from a backup.
    parent_spans += tuple([span for span in own_spans if span.scope == Scope.BACKUP])
    own_spans = [span for span in own_spans if span.scope != Scope.BACKUP]
    inherited = _clipped(parent_spans, catalog.first_number(version), keys.U64_MAX, flags)
    return tuple(dict.fromkeys([*inherited, *own_spans, *(history.decode(encoded_history).spans if encoded_history else ())]))


def _needs_saving(inode_history: History, key: bytes, old: bytes | None, new: bytes | None) -> bool:
    """Whether a snapshot would see this change of a key. The inode itself is saved with its history."""
    if key[0] not in history.ENTRIES:
        return key[:1] != keys.INODE
    if old is not None and history.cookie_of(key, old) < inode_history.horizon:
        return True
    return new is not None and history.cookie_of(key, new) < inode_history.horizon
