"""Tracks which streams may have cached an inode, and sends them invalidations when it changes.

A watch is a stream's bit on an inode. It covers the inode itself and, for a directory, its entries and the attributes of the
inodes whose `parent` it is. The invariant is:

    for every stream S and inode c that S may have cached, S watches c, or c.parent is not 0 and S watches c.parent

Every answer that shows c to S establishes it (`saw`, `saw_entry`). It is preserved when c.parent changes: streams notified of a
rename or link watch the inode itself from then on. An inode that gets a second name is announced to all streams, because
`parent` becomes 0 and the old one is no longer known.

Watches are not removed one by one: a stream keeps them until it ends. When a stream has more than `watches_max`, its watches
are dropped and it gets all changes of its volume. So memory is bounded and no change is missed.

A stream that sees only a subtree hears nothing about the rest (invariant A2). If an inode leaves its subtree, the next change
there ends the watch, with one invalidation without names. With too many watches, such a stream ends, and its client starts
over.

A stream whose root is in a snapshot has one watch for all of it, because only its deletion changes it.

A stream that comes through a proxy gets no invalidations from the leader. Its watches are those of the proxy's watcher.
If it sees only a subtree, the watcher also waits for each change of a directory that may alter what the subtree shows.

While a volume has a single stream, watches are recorded but no invalidations are sent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, Protocol

from keelfs.core import entry as ops
from keelfs.core.declaration import Does
from keelfs.core.entry import Arrivals, Item, Op, Result
from keelfs.core.errors import CorruptState
from keelfs.core.inode.permission import READ
from keelfs.core.model import Inode
from keelfs.core.operations import OPERATIONS, types_that
from keelfs.core.snapshots import catalog
from keelfs.core.snapshots.namespace import INO_BITS, number_in, split
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.session.acknowledgements import Acknowledgements
from keelfs.metaserver.session.endings import OVERWATCHED
from keelfs.metaserver.session.open_files import OpenFiles
from keelfs.metaserver.session.streams import Stream

#: Sends the invalidations of an operation to the streams with these bits.
_Touch = Callable[["CacheInterest", int, Any, Result], None]

#: The watches of ended streams are removed together, when there is one such stream for this many live ones.
_LEFT_SHARE: Final = 16
#: If they change a directory, a grant may show other inodes below it.
_REGRANTING: Final = types_that(Does.REGRANT)
_WRITING: Final = types_that(Does.WRITE)


class CacheInterest:
    """The table of watches. Sends the invalidations."""

    def __init__(
        self,
        watches_max: int,
        acknowledgements: Acknowledgements,
        open_files: OpenFiles,
        is_leased: Callable[[Item, Result], bool] = lambda item, result: False,
    ) -> None:
        """`is_leased`: whether a change was made under an exclusive lease, so that no other stream has the old state."""
        self._is_leased = is_leased
        self._watches_max = watches_max
        self._acknowledgements = acknowledgements
        self._open_files = open_files
        self._notified: set[Stream] = set()  # because of the current operation
        self._moved: list[tuple[int, set[int]]] = []  # its files that lost a name, and the sessions that may have opened them
        self._watches: dict[int, int] = {}  # inode -> bits of streams
        self._streams: dict[int, Stream] = {}  # by slot
        self._taken = 0  # the bits of all streams, and `_left`
        self._left = 0  # the bits of streams that have ended, which are still in `_watches`
        self._counts: dict[int, int] = {}  # slot -> watches
        self._volumes: dict[int, int] = {}  # volume -> bits of its streams
        self._everything: dict[int, int] = {}  # volume -> bits of streams that get all changes
        self._guarding: dict[int, int] = {}  # volume -> bits of watchers that have had a stream with a subtree
        self._sessions: dict[int, Stream] = {}

    @property
    def watches(self) -> int:
        """How many inodes are watched by at least one stream."""
        return len(self._watches)

    def count(self, stream: Stream) -> int:
        return self._counts[stream.slot] if stream.bit and stream.watcher is None else 0

    def watchers(self, inode: Inode) -> set[int]:
        """The sessions with a shared lease on an inode: they may have cached its attributes, contents or entries."""
        watches = self._watches
        bits = watches.get(inode.ino, 0) | watches.get(inode.parent, 0) | self._everything.get(inode.volume, 0)
        return {self._streams[slot].session for slot in _slots(bits & ~self._left)}

    def entry_watchers(self, directory: Inode) -> set[int]:
        """Those of a directory's `watchers` that may have cached its entries, and not only its attributes."""
        bits = self._watches.get(directory.ino, 0) | self._everything.get(directory.volume, 0)
        return {self._streams[slot].session for slot in _slots(bits & ~self._left)}

    # --- streams ---

    def join(self, stream: Stream) -> None:
        """Start sending the stream invalidations for what it watches."""
        if stream.watcher is not None:
            stream.bit, stream.slot = stream.watcher.bit, stream.watcher.slot
            if stream.guard is not None and not stream.guard.subtree.is_whole:
                self._guarding[stream.volume] = self._guarding.get(stream.volume, 0) | stream.bit
        else:
            stream.bit = bit = ~self._taken & (self._taken + 1)  # the lowest free one
            stream.slot = slot = bit.bit_length() - 1
            self._taken |= bit
            self._streams[slot] = stream
            self._counts[slot] = 0
            self._volumes[stream.volume] = self._volumes.get(stream.volume, 0) | bit
        self._sessions[stream.session] = stream
        if stream.snapshot:
            self.watch(stream, _whole_snapshot(stream.volume, catalog.slot_of(stream.snapshot)))

    def leave(self, stream: Stream) -> None:
        """Remove a stream that has ended."""
        bit, slot, stream.bit = stream.bit, stream.slot, 0
        if self._sessions.get(stream.session) is stream:
            del self._sessions[stream.session]
        if self._streams.get(slot) is not stream:  # its watcher stays; or it was removed before, and another one has its bit
            return
        del self._streams[slot]
        if self._counts.pop(slot):
            self._left |= bit
        else:
            self._taken &= ~bit
        if self._left.bit_count() > len(self._streams) // _LEFT_SHARE:
            self._forget_watches(self._left)
            self._taken &= ~self._left
            self._left = 0
        for table in (self._volumes, self._everything, self._guarding):
            left = table.get(stream.volume, 0) & ~bit
            if left:
                table[stream.volume] = left
            else:
                table.pop(stream.volume, None)

    def _forget_watches(self, gone: int) -> None:
        """Remove the bits in `gone` from all watches. This visits the watches of all streams."""
        watches = self._watches
        for ino in [ino for ino, bits in watches.items() if bits & gone]:
            if left := watches[ino] & ~gone:
                watches[ino] = left
            else:
                del watches[ino]

    # --- watches ---

    def watch(self, stream: Stream, ino: int) -> None:
        """Record that the stream may have cached this inode and, for a directory, its entries."""
        if stream.snapshot and ino >> INO_BITS == catalog.slot_of(stream.snapshot):
            return
        bits = self._watches.get(ino, 0)
        bit, slot = stream.bit, stream.slot
        if bits & bit or not bit or self._everything.get(stream.volume, 0) & bit:
            return
        self._watches[ino] = bits | bit if bits else bit  # a high bit is a large object: share it
        self._counts[slot] += 1
        if self._counts[slot] <= self._watches_max:
            if ino >> INO_BITS > 0:
                self.watch(stream, _whole_snapshot(stream.volume, ino >> INO_BITS))
            return
        if stream.watcher is None and stream.guard is not None and not stream.guard.subtree.is_whole:
            stream.end(OVERWATCHED)
        else:
            self.watch_everything(stream)

    def watch_everything(self, stream: Stream) -> None:
        """Send the stream all changes of its volume."""
        self._everything[stream.volume] = self._everything.get(stream.volume, 0) | stream.bit
        if self._counts[stream.slot]:
            self._forget_watches(stream.bit)
            self._counts[stream.slot] = 0

    def saw(self, stream: Stream, inode: Inode) -> None:
        """Record that the stream was sent an inode's attributes or contents. No new watch is needed if it watches the
        parent."""
        parent = inode.parent
        if not parent or not self._watches.get(parent, 0) & stream.bit:
            self.watch(stream, inode.ino)

    def saw_entry(self, stream: Stream, directory: int, inode: Inode | None) -> None:
        """Record that the stream was sent the inode of a name in `directory`; None: that the name does not exist."""
        if not self._watches.get(directory, 0) & stream.bit:
            self.watch(stream, directory)
        if inode is not None and inode.parent != directory:
            self.watch(stream, inode.ino)

    # --- invalidations ---

    @property
    def handlers(self) -> Handlers:
        touching = {kind: partial(self._on_touched, touch) for kind, touch in INVALIDATIONS.items()}
        swept = dict.fromkeys((ops.Sweep, ops.SetVolume), self._on_swept)
        return {**touching, **swept, ops.Reap: self._on_reaped, ops.DeleteSnapshot: self._on_snapshot_deleted}

    def _on_touched(self, touch: _Touch, item: Item, result: Result) -> None:
        """Send invalidations to the other streams, and record what the author learns from the result."""
        if result.arrivals:
            self._trash_changed(result.arrivals)
        inode = result.inode
        if inode is None:
            return
        author = self._sessions.get(item.session)
        bit = 0
        if author is not None:
            bit = author.bit if author.watcher is None else 0
            self._shown(author, item.op, result)
        others = self._volumes.get(inode.volume, 0) & ~bit
        # A repeated seq changes nothing, and nobody has checked that its operation is that of the result.
        if others and not result.again and not self._is_leased(item, result):
            touch(self, others, item.op, result)
            if self._guarding and type(item.op) in _REGRANTING and (inode.is_dir or (result.other or inode).is_dir):
                self._notified.update([self._streams[slot] for slot in _slots(self._guarding.get(inode.volume, 0))])
        if item.is_step:
            return  # the run waits for the acknowledgements of all its steps
        seq = item.seq or (next(self._acknowledgements.own_seqs) if self._moved else 0)  # `keelfs file remove` has none
        if self._notified:
            if author is not None:
                self._notified.discard(author)  # of what its operation has changed in the trash or in `.snapshots`
            self._acknowledgements.notified(item.session, seq, self._notified, moved=[ino for ino, _ in self._moved])
            self._notified.clear()
        while self._moved:
            end = self._open_files.presume(*self._moved.pop())
            self._acknowledgements.then(item.session, seq, partial(_call_after, end))

    def _on_snapshot_deleted(self, item: Item, result: Result) -> None:
        """Invalidate a deleted snapshot. One invalidation stands for all its inodes."""
        if result.arrivals:
            listing, slot = result.arrivals[0][0], catalog.slot_of(result.first)
            bits = self._watches.get(_whole_snapshot(listing.volume, slot), 0) | self._watches.get(listing.ino, 0)
            for one in _slots((bits | self._everything.get(listing.volume, 0)) & self._volumes.get(listing.volume, 0)):
                self._streams[one].notify_snapshot(number_in(slot, split(listing.ino)[1]))
                self._notified.add(self._streams[one])
            result = result._replace(inode=result.inode or listing)  # its directory may be gone
        self._on_touched(_nothing, item, result)

    def evict(self, session: int, directory: Inode, files: list[Inode], then: Callable[[bool], None]) -> None:
        """Have the other streams drop a directory, its names and the attributes of these files, before `session` gets an
        exclusive lease. When they have, call `then` with whether one of them has such a file open. They keep the files' pages,
        which the next open checks."""
        others = self._volumes.get(directory.volume, 0)
        if (leaseholder := self._sessions.get(session)) is not None:
            self.watch(leaseholder, directory.ino)
            others &= ~leaseholder.bit if leaseholder.watcher is None else others
        if others:
            for slot in _slots(others & (self._watches.get(directory.ino, 0) | self._everything.get(directory.volume, 0))):
                self._streams[slot].notify_directory(directory.ino)
            self.tell_inode(others, directory, data=True)
            for file in files:
                self.tell_inode(others, file, data=False)
        seq = next(self._acknowledgements.own_seqs)
        self._acknowledgements.notified(session, seq, self._notified, [one.ino for one in (directory, *files)])
        self._notified.clear()
        self._acknowledgements.then(session, seq, lambda holds_s: then(holds_s > 0))

    def _on_swept(self, _: Item, result: Result) -> None:
        """Send invalidations of what the trash and removed trees have lost."""
        self._trash_changed(result.arrivals)
        for survivor, directory in result.survivors:
            self.moved(self._volumes.get(survivor.volume, 0), survivor, via=directory)
        self._notified.clear()  # the service's own operations wait for nobody
        self._moved.clear()

    def _on_reaped(self, item: Item, _: Result) -> None:
        """Drop the watches on reaped inodes."""
        assert isinstance(item.op, ops.Reap)
        for ino in item.op.inodes:
            bits = self._watches.pop(ino, 0)
            for slot in _slots(bits & ~self._left):
                self._counts[slot] -= 1

    def _shown(self, author: Stream, op: Op, result: Result) -> None:
        """Record what the author can cache from the result: the names in the operation's directories, and the inodes."""
        assert result.inode is not None
        parent = result.parent
        if parent is None:
            self.saw(author, result.inode)
            return
        self.saw_entry(author, parent.ino, None)
        if result.parent2 is not None:
            self.saw_entry(author, result.parent2.ino, None)
        if type(op) is ops.MkDir:
            self.watch(author, result.inode.ino)  # the author knows that it is empty, without ever listing it
        elif result.inode.nlink:
            self.saw(author, result.inode)
        if result.other is not None and result.other.nlink:
            self.saw(author, result.other)

    def _trash_changed(self, arrivals: Arrivals) -> None:
        """Send all streams, including the author's, the changed entries that the operation did not name."""
        for directory, name in arrivals:
            self.tell_entry(self._volumes.get(directory.volume, 0), directory, name)

    def tell_inode(self, others: int, inode: Inode, data: bool, via: int = 0) -> list[Stream]:
        """Send an invalidation of an inode to those of `others` that may have cached it, as a child of `parent` or of `via`.
        Returns the streams that could see it."""
        watches, told = self._watches, []
        bits = watches.get(inode.ino, 0) | self._everything.get(inode.volume, 0)
        if inode.parent:
            bits |= watches.get(inode.parent, 0)
        if via:
            bits |= watches.get(via, 0)
        for slot in _slots(bits & others):
            stream = self._streams[slot]
            if stream.guard is None or _sees(stream, inode) or self._has_just_left(stream, via):
                stream.notify_inode(inode.ino, data)
                told.append(stream)
            elif not self._end_watches(stream, inode):
                continue
            self._notified.add(stream)
        return told

    def _has_just_left(self, stream: Stream, via: int) -> bool:
        """Whether an inode has lost a name in `via`, where the stream may have seen it."""
        return bool(self._watches.get(via, 0) & stream.bit)

    def _end_watches(self, stream: Stream, inode: Inode) -> bool:
        """End the watches that cover an inode outside the stream's subtree. False if there were none."""
        watched = [ino for ino in (inode.ino, inode.parent) if self._watches.get(ino, 0) & stream.bit]
        for ino in watched:
            if left := self._watches.pop(ino) & ~stream.bit:
                self._watches[ino] = left
            self._counts[stream.slot] -= 1
            if ino != inode.ino or inode.is_dir:
                stream.notify_directory(ino)
            stream.notify_inode(ino, True)
        return bool(watched)

    def tell_entry(self, others: int, directory: Inode, name: bytes) -> None:
        """Send invalidations of a name and of its directory."""
        bits = self._watches.get(directory.ino, 0) | self._everything.get(directory.volume, 0)
        for slot in _slots(bits & others):
            stream = self._streams[slot]
            if stream.guard is None or _sees(stream, directory, READ):
                stream.notify_entry(directory.ino, name)
            else:
                stream.notify_directory(directory.ino)
            self._notified.add(stream)
        self.tell_inode(others, directory, data=False)

    def moved(self, others: int, inode: Inode, via: int) -> None:
        """Handle a changed `parent` of an inode that was sent as a child of `via`. The notified streams watch the inode itself
        from now on, since they may still have its pages cached."""
        bits = self._watches.get(via, 0) & others
        told = self.tell_inode(others, inode, data=False, via=via)
        if inode.is_reg and (sessions := {stream.session for stream in told if stream.cached_opens}):
            self._moved.append((inode.ino, sessions))
        for slot in _slots(bits):
            self.watch(self._streams[slot], inode.ino)

    def everybody(self, others: int, inode: Inode) -> None:
        """Send an invalidation to all other streams of the volume, which watch the inode itself from now on."""
        for slot in _slots(others):
            stream = self._streams[slot]
            if not _sees(stream, inode):
                continue
            stream.notify_inode(inode.ino, False)
            self._notified.add(stream)
            self.watch(stream, inode.ino)


def _whole_snapshot(volume: int, slot: int) -> int:
    """The pseudo-inode that a stream watches whenever it watches an inode of this snapshot."""
    return -number_in(slot, volume)


def _call_after(call: Callable[[], None], after_s: float) -> None:
    if after_s:
        asyncio.get_running_loop().call_later(after_s, call)
    else:
        call()


def _sees(stream: Stream, inode: Inode, mask: int = 0) -> bool:
    """Whether the stream's grant shows the inode, with these permissions."""
    guard = stream.guard
    try:
        return guard is None or (guard.sees(inode) and guard.subtree.permits(inode, mask))
    except CorruptState:  # an observer must not fail
        return False


def _slots(mask: int) -> Iterator[int]:
    while mask:
        bit = mask & -mask
        yield bit.bit_length() - 1
        mask ^= bit


# --- invalidations for each operation --------------------------------------------------------------------------------


class _Named(Protocol):
    parent: int
    name: bytes


def _nothing(interest: CacheInterest, others: int, op: Op, result: Result) -> None:
    """Send nothing: no other stream can have cached the inode, or it has not changed. Only the author gets its attributes."""


def _made(interest: CacheInterest, others: int, op: _Named, result: Result) -> None:
    """Invalidate a new name. Its inode is new as well, so no stream can have cached it."""
    if not result.existed and result.parent is not None:
        interest.tell_entry(others, result.parent, op.name)


def _linked(interest: CacheInterest, others: int, op: _Named, result: Result) -> None:
    assert result.inode is not None
    if result.parent is not None:
        interest.tell_entry(others, result.parent, op.name)
    if result.inode.nlink == 2:  # the second name: `parent` became 0
        interest.everybody(others, result.inode)
    else:
        interest.tell_inode(others, result.inode, data=False)


def _removed(interest: CacheInterest, others: int, op: _Named, result: Result) -> None:
    assert result.inode is not None
    if result.parent is not None:
        interest.tell_entry(others, result.parent, op.name)
    interest.moved(others, result.inode, via=op.parent)


def _renamed(interest: CacheInterest, others: int, op: ops.Rename, result: Result) -> None:
    assert result.inode is not None
    if result.parent is not None:
        # The new name first: the kernel invalidates names in order, and a program that misses the old one looks for the new
        # one.
        interest.tell_entry(others, result.parent2 or result.parent, op.name2)
        interest.tell_entry(others, result.parent, op.name)
    interest.moved(others, result.inode, via=op.parent)
    if result.other is not None:
        interest.moved(others, result.other, via=op.parent2)


def _changed(interest: CacheInterest, others: int, op: Op, result: Result) -> None:
    assert result.inode is not None
    interest.tell_inode(others, result.inode, changes_data(op))


def _attached(interest: CacheInterest, others: int, op: ops.SetJunction, result: Result) -> None:
    assert result.parent is not None
    interest.tell_entry(others, result.parent, op.name)
    _changed(interest, others, op, result)


def changes_data(op: Op) -> bool:
    """Whether the operation changes what a file contains, or its size."""
    return type(op) in _WRITING or (isinstance(op, ops.SetAttr) and bool(op.valid & ops.SetAttrValid.SIZE))


def _invalidation(op: type[Op]) -> _Touch | None:
    """Choose the function that tells other mounts what to forget after an operation. It runs only if the result has an inode.
    None: the service's own operation changes no name, so it has a handler of its own or needs none."""
    does = op.declared.does
    if Does.REMOVE_NAME in does:
        return _renamed if Does.ADD_NAME in does else _removed
    if Does.ADD_NAME in does:
        if Does.SET_ATTRIBUTES in does:  # the name may exist already, as that of a junction
            return _attached
        return _made if does & (Does.MAKE_INODE | Does.COPY_TREE) else _linked
    if op.declared.sent is None and Does.SET_ATTRIBUTES not in does:
        return None
    return _changed if does & (Does.WRITE | Does.SET_ATTRIBUTES | Does.RESIZE | Does.ADD_SLICES) else _nothing


#: Every operation whose result may have an inode that the author of the operation may cache.
INVALIDATIONS: Final = {op: touch for op in OPERATIONS.values() if (touch := _invalidation(op))}
