"""The replicated log's StateMachine: applies each log entry to the store.

On the leader, the decoded operations come along as the hint, so that entries need not be decoded. When an entry fails in the
same way on every replica, its writes are rolled back and it is applied again with the damaged volume in quarantine
(core/quarantine.py). Any other exception stops the replicator, because the state cannot be trusted any more.

Images and marks are views of the store between two entries (store/view.py) and do not block it. Installing an image builds
the new state in another file, in a worker thread, and then replaces the old one in a single step on the event loop. Until then
the old state answers queries. The replicator holds back entries meanwhile, and the checkpointer pauses.

The log does not know the store's exceptions. Those that leave the state unchanged become an OSError here.
"""

from __future__ import annotations

import asyncio
import errno
import threading
import traceback
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple, cast

from keelfs.base.log import get_logger
from keelfs.core import codec, keys, machine, reads, volumes
from keelfs.core.cluster import formats, succession
from keelfs.core.entry import Entry, Item, Result, Run
from keelfs.core.errors import DETERMINISTIC, CorruptState
from keelfs.core.txn import ReadTxn, WriteTxn
from keelfs.core.write_buffer import WriteBuffer
from keelfs.metaserver.changelog.block import Point
from keelfs.metaserver.changelog.log import Changelog
from keelfs.metaserver.errors import MetaserverError
from keelfs.metaserver.replica import log_format
from keelfs.metaserver.replica.damage import KnownDamage
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.replica.stepwise import Application, Steps
from keelfs.metaserver.store import marks, state_copy, state_stream
from keelfs.metaserver.store.checkpointer import Checkpointer
from keelfs.metaserver.store.errors import StoreClosed, StoreDenied, StoreError, StoreFull, WouldBlock
from keelfs.metaserver.store.incoming import IncomingFile
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.metaserver.store.marks import Marks, StateDigest
from keelfs.metaserver.store.prefetcher import LOG, Prefetcher
from keelfs.metaserver.store.view import View
from keelfs.raft.api import UNFINISHED

_log = get_logger(__name__)

#: The limit on open captures: each keeps the store's file from reusing pages.
CAPTURES_MAX: Final = 4
#: One thread prefetches for so many items of an entry.
_PREFETCH_ITEMS: Final = 8


class EntryFailed(MetaserverError):
    """An entry cannot be applied on any node. The message says what to do."""


class Proposal(NamedTuple):
    """The hint that accompanies a proposed payload: its decoded contents."""

    now_ns: int
    items: tuple[Item, ...]
    volume: int = volumes.CLUSTER
    switched: bool = False
    wall_ns: int = 0


class StateCapture:
    """Implements keelfs.raft.api.Capture."""

    def __init__(self, view: View) -> None:
        self._view: View | None = view
        self.index: Final = view.index
        self.digest: Final = view.digest

    @property
    def closed(self) -> bool:
        return (view := self._view) is None or view.is_closed

    def chunks(self) -> Iterator[bytes]:
        """The captured state in pieces. Closes the capture at the end. Raises OSError, with ECANCELED if the capture was
        already closed."""
        view = self._view
        try:
            if view is None:
                raise StoreClosed("the capture was closed")
            yield from view.copy()
        except StoreError as error:
            raise _os_error(error) from error
        finally:
            self.close()

    def close(self) -> None:
        view, self._view = self._view, None
        if view is not None:
            view.close()


class Applier:
    """Implements keelfs.raft.api.StateMachine on a store."""

    def __init__(
        self,
        store: LayeredStore,
        apply: Steps = machine.steps,
        *,
        checkpointer: Checkpointer | None = None,
        changelog: Changelog | None = None,
        waived: Collection[int] = (),
        on_marked: Callable[[int, bytes], None] = lambda index, payload: None,
        may_pause: bool = False,
        prefetcher: Prefetcher | None = None,
    ) -> None:
        """`changelog`: gets a record of every entry. `waived`: indexes of entries whose failing operations are refused
        (waivers.py). `on_marked` is called after each marker, on every node. `may_pause`: a costly entry takes several calls of
        `apply` (stepwise.py). With a `prefetcher`, so does one whose pages are not in memory."""
        self._prefetcher = prefetcher
        self._prefetched = 0  # the index of an entry
        self._may_pause = may_pause
        self._unfinished: Application | None = None
        self.observers: Observers | None = None
        self._on_marked = on_marked
        self.last_wall_ns = 0  # the time of day of the last entry that this process has applied
        self._waived = waived
        self._damage = KnownDamage()
        self._changelog = changelog
        self._store = store
        self._apply = apply
        self._checkpointer = checkpointer
        self._captures: list[StateCapture] = []
        self._marks = Marks()
        self._installing = asyncio.Lock()

    @property
    def index_applied(self) -> int:
        return self._store.index_applied

    @property
    def index_durable(self) -> int:
        return self._store.index_durable

    @property
    def digest(self) -> bytes:
        return self._store.digest

    @property
    def overloaded(self) -> bool:
        return self._checkpointer is not None and self._checkpointer.overloaded

    def apply(self, index: int, term: int, payload: bytes, hint: object | None) -> Any:
        """Apply one committed entry, notify the observers, and return the results in the order of its items; or
        UNFINISHED, or a future."""
        store, changelog, prefetcher = self._store, self._changelog, self._prefetcher
        work, self._unfinished = self._unfinished, None
        if work is None or work.entry.index != index:
            entry = Entry(index, *hint) if isinstance(hint, Proposal) else log_format.decode_entry(index, payload)
            work = Application(store, self._apply, entry, may_pause=self._may_pause)
        entry = work.entry
        counters = volumes.counters(store) if entry.switched and changelog is not None else ()
        has_failed, may_be_cold = False, index != self._prefetched
        try:
            if not (prefetcher.attempt(work.advance) if prefetcher and prefetcher.is_on and may_be_cold else work.advance()):
                self._unfinished = work
                if self.observers is not None:
                    self.observers.on_costly(entry.items, work.costs)
                return UNFINISHED
            results: Sequence[Result] = work.results
        except WouldBlock:
            return self._prefetch(work)
        except DETERMINISTIC:
            results, has_failed = self._contain(entry), True
        is_new = changelog is not None and self._damage.learn(entry, results, has_failed=has_failed)
        if self.observers is not None:
            for observe in self.observers.on_written:
                observe(entry, store.writes)
        store.mark_applied(index)
        self.last_wall_ns = entry.wall_ns
        if changelog is not None:
            now_ns, ahead = machine.last_time(store), succession.versions_ahead(store)
            changelog.append(
                index, term, now_ns, payload, entry.items, results, store.digest, counters, ahead, shows_damage=is_new
            )
        if self.observers is not None:
            if is_new:
                self.observers.on_damage(index)
            self.observers.notify(entry.items, results)
            work.add_rest()
            if work.costs:
                self.observers.on_costly(entry.items, work.costs)
        if self._checkpointer is not None:
            self._checkpointer.nudge()
        return results

    def _prefetch(self, work: Application) -> asyncio.Future[None]:
        """Undo the attempt. Threads apply the remaining items to buffers, only to read their pages."""
        assert self._prefetcher is not None
        self._store.take_back()
        entry, self._prefetched = work.entry, work.entry.index
        items = tuple([one for item in entry.items[max(len(work.results) - 1, 0) :] for one in _independent(item)])
        parts = [entry._replace(items=items[at : at + _PREFETCH_ITEMS]) for at in range(0, len(items) or 1, _PREFETCH_ITEMS)]
        return self._prefetcher.prefetch(LOG, [partial(_rehearse, part) for part in parts])

    def _contain(self, entry: Entry) -> Sequence[Result]:
        """Apply a failed entry again, refusing the operations that fail."""
        text = "an operation failed on damaged metadata"
        _log.error(text, index=entry.index, volume=entry.volume, traceback=traceback.format_exc())
        self._store.take_back()
        try:
            return machine.contain(self._store, entry, unowned=entry.index in self._waived)
        except DETERMINISTIC as error:
            raise EntryFailed(
                f"entry {entry.index} fails on metadata that no volume owns ({error!r}). To skip the failing operation, run "
                f"`keelfs cluster waive {entry.index} --data DIR` on every node, then start them"
            ) from error

    def skip(self, index: int) -> None:
        self._store.skip(index)

    def mark(self, index: int, payload: bytes) -> None:
        """Keep a view of the state, to digest the range that the payload names. If no view can be taken, only the digest is
        missing."""
        self._store.skip(index)
        try:
            view = self._store.view()
        except StoreError as error:
            self._marks.refuse(index, str(error))
        else:
            self._marks.add(view, marks.decode(payload))
        self._on_marked(index, payload)

    def end_of(self, index: int) -> bytes:
        """Like Marks.end_of."""
        return self._marks.end_of(index)

    async def state_digest(self, index: int) -> StateDigest:
        """The digest of the range at the marker `index`. Waits until the marker is applied and the digest is computed, so
        use a deadline. Raises LookupError when there is no digest: no marker, too old, or the state was replaced meanwhile."""
        return await self._marks.digest(index, self._store.index_applied)

    async def capture(self) -> StateCapture:
        """Capture the current state. Raises OSError: EBUSY when too many captures are open."""
        self._captures = [capture for capture in self._captures if not capture.closed]
        if len(self._captures) >= CAPTURES_MAX:
            raise OSError(errno.EBUSY, f"{CAPTURES_MAX} state images are being taken already")
        try:
            capture = StateCapture(self._store.view())
        except StoreError as error:
            raise _os_error(error) from error
        self._captures.append(capture)
        return capture

    async def install(self, index: int, digest: bytes, chunks: Iterator[bytes]) -> None:
        """Replace the state with a state image (keelfs.raft.api). Open views end, so captures and marks fail."""
        async with self._installing, self._checkpointer.paused() if self._checkpointer is not None else nullcontext():
            incoming = await self._receive(index, digest, chunks)
            try:
                self._store.adopt(incoming)
            except BaseException as error:
                incoming.discard()
                if isinstance(error, StoreError) and not incoming.adopted:
                    raise _os_error(error) from error
                raise
            if self._changelog is not None:
                self._changelog.restart(Point(index, digest), reads.sessions(self._store))
            if self.observers is not None:
                self.observers.on_replaced()
        self._marks.passed(index)

    async def close(self) -> None:
        """Close all captures and marks. Call this before closing the store."""
        for capture in self._captures:
            capture.close()
        await self._marks.close()

    async def _receive(self, index: int, digest: bytes, chunks: Iterator[bytes]) -> IncomingFile:
        stop = threading.Event()
        work = asyncio.ensure_future(asyncio.to_thread(_receive, self._store, index, digest, chunks, stop))
        try:
            return await asyncio.shield(work)
        except asyncio.CancelledError:
            stop.set()
            while not work.done():  # even if cancelled again: the thread must end before another one starts
                with suppress(asyncio.CancelledError, Exception):
                    await asyncio.shield(work)
            if not work.cancelled() and work.exception() is None:
                work.result().discard()
            raise


def _independent(item: Item) -> list[Item]:
    """An item, or the steps of a run, in a form that a thread can apply without the results of the others."""
    if type(item.op) is Run:
        return [Item(item.session, 0, 0, step) for step in item.op.steps]
    return [item._replace(after=0)]


def _rehearse(entry: Entry, txn: ReadTxn) -> None:
    machine.apply(WriteBuffer(cast(WriteTxn, txn)), entry)  # a buffer writes below only when it is committed


def _receive(store: LayeredStore, index: int, digest: bytes, chunks: Iterator[bytes], stop: threading.Event) -> IncomingFile:
    """Write the new state next to the current one, completely or not at all. Runs in a worker thread."""
    try:
        return _write_incoming(store, index, digest, chunks, stop)
    except StoreError as error:
        raise _os_error(error) from error


def _write_incoming(
    store: LayeredStore, index: int, digest: bytes, chunks: Iterator[bytes], stop: threading.Event
) -> IncomingFile:
    incoming = store.receive(index, digest)
    try:
        first, rest = next(chunks, b""), _until(stop, chunks)
        if first == state_copy.SEPARATOR:
            incoming.add_copy(*state_copy.decode(rest))
        else:
            for run in state_stream.decode(chain([first], rest)):
                incoming.add(run)
        if (value := incoming.get(keys.FORMAT)) is not None:
            formats.require_known(codec.decode_counter(value))
        incoming.finish()
    except BaseException as error:
        incoming.discard()
        if isinstance(error, CorruptState):
            raise ValueError(f"the state has an unknown format: {error}") from error
        raise
    return incoming


def _until(stop: threading.Event, chunks: Iterator[bytes]) -> Iterator[bytes]:
    for chunk in chunks:
        if stop.is_set():
            raise StoreClosed("the request for the state was cancelled")
        yield chunk


def _os_error(error: StoreError) -> OSError:
    """Convert a store error to an OSError, for callers that do not know the store's exceptions."""
    match error:
        case StoreFull():
            number = errno.ENOSPC
        case StoreDenied():
            number = errno.EACCES
        case StoreClosed():
            number = errno.ECANCELED
        case _:
            number = errno.EIO
    return OSError(number, str(error))
