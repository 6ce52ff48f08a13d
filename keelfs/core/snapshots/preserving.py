"""Saves the value of a key at its first change after a snapshot that contains its inode.

Operations know nothing of this. They write through a Preserver, which remembers the values that they replace. After each
operation it saves those that a snapshot needs. A saved chunk owns its slices and a saved inode its ACLs, as a clone's do; what
the operation has just freed is taken back.

An inode is in the snapshots of the directories above it that were created since its last change. Each change of its names is a
change of the inode, and records the snapshots up to then in its history. So a file that was moved, linked or removed stays in
exactly the snapshots that it had, and one that is younger than all snapshots costs no walk.

One operation can change thousands of keys: the account of each directory above it, or the chunks of a file. So saving is a
generator, which yields after each directory and key that took work. The caller may pause there (machine.steps).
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
from keelfs.core.snapshots import catalog, history
from keelfs.core.snapshots.catalog import ANYWHERE, LEFT_OUT, Scope, marks
from keelfs.core.snapshots.history import History, SavedVersion, Span
from keelfs.core.space import budgets
from keelfs.core.txn import ReadTxn, WriteTxn
from keelfs.core.write_buffer import merge

#: One log entry visits at most _REACH directories, and _PARENTS_MAX parents of a file. Beyond that, the history becomes vague.
_REACH: Final = 2 * ancestors.REACH
_PARENTS_MAX: Final = 64
#: After so many notes in one log entry, the histories of further directories become vague too, because all writes of an entry
#: are committed in one step.
_NOTES_MAX: Final = 4096
_SLOWDOWN: Final = 5
#: Besides the keys of inodes: what saved versions own, and the histories, which the removal of a snapshot changes.
_WATCHED: Final = history.KINDS + keys.INLINE + keys.DIGESTS + keys.ACL + keys.HISTORY
_EVERY: Final = (Span(ANYWHERE, 0, 0, keys.U64_MAX),)
#: Most log entries change the accounts of the same directories as the one before.
_decode_inode: Final = lru_cache(1024)(codec.decode_inode)


def is_needed(txn: ReadTxn, volume: int) -> bool:
    """Whether an entry of this volume may change what a snapshot contains. 0: of any volume."""
    if not volume:
        return next(txn.scan(keys.SNAPSHOT), None) is not None
    value = txn.get(keys.snapshot_head(volume, ANYWHERE))
    return value is not None and catalog.decode_head(value).total > 0


def slowdown(txn: ReadTxn, volume: int) -> int:
    """How many times longer removing a file may take in this volume, because its keys must be saved."""
    return _SLOWDOWN if is_needed(txn, volume) else 1


class _Before:
    """The state before the current operation. Its scans name one inode."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        #: By the number in the key: the keys that the operation has written, with their earlier values.
        self.replaced: dict[bytes, dict[bytes, bytes | None]] = {}

    def get(self, key: bytes, /) -> bytes | None:
        replaced = self.replaced.get(key[1:9], {})
        return replaced[key] if key in replaced else self._txn.get(key)

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        replaced = self.replaced.get(prefix[1:9], {}).items()
        return merge(
            sorted([one for one in replaced if one[0].startswith(prefix) and one[0] > after]), self._txn.scan(prefix, after)
        )

    def inode(self, ino: int) -> Inode | None:
        value = self.get(keys.inode(ino))
        return None if value is None else _decode_inode(ino, value)


class Preserver:
    """A WriteTxn for the entry of this volume (0: of any) and version. The entry's own snapshots show the state at its end, so
    they need nothing saved."""

    def __init__(self, txn: WriteTxn, volume: int, version: int) -> None:
        self._txn = txn
        self._last = catalog.first_number(version) - 1
        self._before = _Before(txn)
        self._histories: dict[int, History | None] = {}  # those that are up to date
        self._containing: dict[int, tuple[Span, ...]] = {0: ()}  # by directory; no operation can change this
        # No snapshot that needs anything saved has a higher number.
        self._newest = catalog.head(txn, volume, ANYWHERE).newest[0] if volume else self._last
        self._charges: dict[tuple[int, int], Usage] = {}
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
            replaced[key] = self.get(key)

    def discard(self) -> None:
        """Save nothing for the last operation, so that its changes show in the snapshots too. A repair needs that."""
        self._before.replaced.clear()
        self._histories.clear()

    def save(self) -> Iterator[None]:
        """Save what snapshots need of the values that were replaced since the last call. Take all steps."""
        histories = self._histories
        for number, replaced in self._before.replaced.items():
            ino = int.from_bytes(number)
            for key, old in replaced.items():
                if key[0] not in history.KINDS:
                    if key[:1] == keys.HISTORY:
                        histories.pop(ino, None)
                elif (new := self.get(key)) != old:
                    if ino not in histories:
                        histories[ino] = yield from self._updated(ino)
                    if (found := histories[ino]) is not None and _needs_saving(found, key, old, new):
                        self._save_once(key, old, found)
                        yield
        self._before.replaced.clear()
        while self._charges:
            (volume, snapshot), more = self._charges.popitem()
            catalog.charge(self._txn, volume, snapshot, more)
            yield

    # --- which snapshots contain an inode -----------------------------------------------------------------------------

    def _updated(self, ino: int) -> Generator[None, None, History | None]:
        """The history of an inode that is changing. If it is in further snapshots by now, this saves the inode for them."""
        txn, old = self._txn, history.find(self._txn, ino)
        if (old is not None and old.newest >= self._newest) or (value := self._before.get(keys.inode(ino))) is None:
            return old
        # Snapshots from `first` on have the inode as it was before this operation, and are not in its history yet.
        first = max(catalog.first_number(codec.inode_version(value)), old.newest + 1 if old else 0)
        if first > self._newest:
            return old
        inode = _decode_inode(ino, value)
        volume = inode.volume
        if inode.is_dir:
            spans = _EVERY if self._notes > _NOTES_MAX else (yield from self._of_directory(ino))
        else:
            spans = _inherited((yield from self._of_parents(inode)), inode.version, marks(inode))
        yield
        if not (recent := _clipped(spans, first, self._last)):
            return old
        if not (added := {span: number for span in recent if (number := history.newest_in(txn, volume, span))}):
            return old
        kept = [span for span in (old.spans if old else ()) if history.newest_in(txn, volume, span)]
        new = History(volume, max(added.values()), inode.next_cookie, history.joined(txn, volume, [*kept, *added]))
        history.store(txn, ino, old, new)
        self._save(keys.inode(ino), codec.encode_inode(self._with_own_acls(inode)), new)
        for number in sorted({*added.values()} - {new.newest}):  # so that a diff finds the inode among its own snapshots
            history.note_change(txn, volume, keys.inode(ino), number)
            self._notes += inode.is_dir
        return new

    def _of_parents(self, inode: Inode) -> Generator[None, None, tuple[Span, ...]]:
        parents = list(islice(ancestors.parents_of(self._before, inode), _PARENTS_MAX + 1))
        if len(parents) == 1:
            return (yield from self._of_directory(parents[0]))
        if len(parents) > _PARENTS_MAX:
            return _EVERY
        spans: tuple[Span, ...] = ()
        for parent in parents:
            spans = history.joined(self._txn, inode.volume, spans + (yield from self._of_directory(parent)))
            yield
        return spans

    def _of_directory(self, ino: int) -> Generator[None, None, tuple[Span, ...]]:
        """All snapshots that contain a directory."""
        txn, chain = self._txn, list[Inode]()
        while (spans := self._containing.get(ino)) is None and len(self._containing) + len(chain) < _REACH:
            if (inode := self._before.inode(ino)) is None:
                raise CorruptState(f"directory {ino} is referenced but missing")
            chain.append(inode)
            ino = inode.parent
            yield
        if spans is None:
            spans = _EVERY
        for inode in reversed(chain):
            head, past = txn.get(keys.snapshot_head(inode.volume, inode.ino)), txn.get(keys.history(inode.ino))
            spans = _of_child(spans, inode.ino, inode.version, inode.flags, head, past)
            if len(spans) > history.SPANS_MAX:
                spans = history.joined(txn, inode.volume, spans)
            self._containing[inode.ino] = spans
            yield
        return spans

    # --- saving -------------------------------------------------------------------------------------------------------

    def _save_once(self, key: bytes, old: bytes | None, of: History) -> None:
        if history.find_version(self._txn, key, of.newest) is None:
            self._save(key, old, of)
            if old is not None and key[:1] == keys.CHUNK:
                self._own_slices(old)

    def _save(self, key: bytes, value: bytes | None, of: History) -> None:
        history.save(self._txn, key, of.newest, SavedVersion(of.volume, value))
        charged = self._charges.get((of.volume, of.newest), budgets.NOTHING)
        self._charges[of.volume, of.newest] = budgets.plus(charged, history.weight(key, value))

    def _own_slices(self, chunk: bytes) -> None:
        """Make a saved chunk an owner of its slices, and put back the inline data and digests that the operation deleted."""
        held, before = extents.slices(chunk), self._before
        inline = {one.slice: data for one in held if one.inline and (data := before.get(keys.inline(one.slice))) is not None}
        slices.regain(self._txn, held, inline)
        for key in [keys.digests(one.slice) for one in held if not one.inline]:
            if (digests := before.get(key)) is not None and self.get(key) is None:
                self._txn.put(key, digests)

    def _with_own_acls(self, inode: Inode) -> Inode:
        """The inode with its own references to its ACLs. An ACL that the operation deleted comes back under a new number."""
        if not (inode.acl or inode.default_acl):
            return inode
        access, default = [
            number and acl_store.use(self._txn, inode.volume, acl_store.kept(self._before, number).value)
            for number in (inode.acl, inode.default_acl)
        ]
        return inode._replace(acl=access, default_acl=default)


def _clipped(spans: tuple[Span, ...], first: int, last: int = keys.U64_MAX) -> list[Span]:
    return [
        Span(directory, scope, max(low, first), min(high, last))
        for directory, scope, low, high in spans
        if first <= high and low <= last and first <= last
    ]


def _inherited(spans: tuple[Span, ...], version: int, flags: int) -> tuple[Span, ...]:
    """Those snapshots of an inode's directories that contain the inode as it is now, with this version and these flags."""
    clipped = _clipped(spans, catalog.first_number(version))
    return tuple([one for one in clipped if one.directory == ANYWHERE or not flags & LEFT_OUT[Scope(one.scope)]])


@lru_cache(1024)  # most log entries pass the same directories as the one before
def _of_child(
    above: tuple[Span, ...], ino: int, version: int, flags: int, head: bytes | None, past: bytes | None
) -> tuple[Span, ...]:
    """The snapshots that contain a directory: those of its parent, its own, and those in its history."""
    newest = () if head is None else catalog.decode_head(head).newest
    own = [Span(ino, scope, 0, last) for scope, last in enumerate(newest) if last]
    above += tuple([span for span in own if span.scope == Scope.BACKUP])  # a backup can leave out even its own directory
    own = [span for span in own if span.scope != Scope.BACKUP]
    return tuple(dict.fromkeys([*_inherited(above, version, flags), *own, *(history.decode(past).spans if past else ())]))


def _needs_saving(of: History, key: bytes, old: bytes | None, new: bytes | None) -> bool:
    """Whether a snapshot would see this change of a key. The inode itself is saved with its history."""
    if key[0] not in history.ENTRIES:
        return key[:1] != keys.INODE
    if old is not None and history.cookie_of(key, old) < of.horizon:
        return True
    return new is not None and history.cookie_of(key, new) < of.horizon
