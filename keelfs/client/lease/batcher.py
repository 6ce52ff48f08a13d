"""Decides when the journal's current batch (batch.py) is *sealed*: it takes no more changes, and may be sent.

A batch is normally sealed when its files are closed and it is full, idle or GROW_S old. It is sealed early if a change does not
fit, if a caller waits for the journal, or after AGE_MAX_S. A file that is still open at that moment is *split*: its data is
sent in a later request than its create, so its `close` must wait for the service (invariant L8). That costs a round trip and an
upload. Four rules keep splits rare:

- When the batch is full, creates wait until it is sealed.
- Other changes that do not fit, such as a link or the chmod of an older file, first wait for other threads to close their
  files.
- An fsync first waits for other threads to sync or close their new files. They then share one request and one upload.
- The commit of a split file seals the next batch. If that splits further files, creates wait until the commit is answered.

tar and git replace a file by removing it and creating it again. The new file counts as split if the removal is not in its
batch, because a crash between the two would leave neither file.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from keelfs.base.bounded import BoundedMap
from keelfs.base.processes import THREAD
from keelfs.client.lease.batch import Batch, begins_batch
from keelfs.client.lease.link import SessionLink
from keelfs.client.session.sender import WRITE_BACK_S
from keelfs.protos import meta_pb2 as pb

#: How long a batch waits for its files to be closed.
AGE_MAX_S: Final = 0.5
#: How long a batch grows while new files keep arriving. The last file has the rest of AGE_MAX_S to be closed.
GROW_S: Final = 0.2
#: After this many inline files in a row, new files count as a *burst*. Any other commit ends the burst, and so does sealing a
#: batch early.
BURST_FILES: Final = 64
#: A create replaces a file if it has the name of one of this many latest unlinks of some thread. Each thread has its own,
#: because other programs may remove any number of files while the create waits.
_UNLINKS_MAX: Final = 8
_THREADS_MAX: Final = 128


class Batcher:
    """Collects the journal's changes into batches.

    `batch` is the batch that is not sealed yet, if any. Its changes are at the end of the journal's queue.
    """

    def __init__(
        self, link: SessionLink, reached: Callable[[int], asyncio.Future[None] | None], ship: Callable[[], None]
    ) -> None:
        """Create a batcher for a journal.

        `reached` sends changes, and returns a future for the answers up to a version. `ship` passes the ready part of
        the journal's queue to the session.
        """
        self.batch: Batch | None = None
        self._link = link
        self._reached = reached
        self._ship = ship
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None  # runs while there is a batch
        self._sealed: asyncio.Future[None] | None = None  # exists while creates have to wait
        self._all_closed: asyncio.Future[None] | None = None  # exists while other changes of names wait
        self._writing: dict[int, int] = {}  # by thread: its newest file in the batch, until it syncs or closes that
        self._syncs_may_go: asyncio.Future[None] | None = None  # exists while fsyncs wait
        self._no_waits_until_s = 0.0  # set when a change of names or an fsync has timed out waiting for open files
        # For each new file that is still open: the version of its last commit outside its batch, or 0.
        self._late_commits: dict[int, int] = {}
        self._late_creates: dict[int, int] = {}  # the version of its create, if that is split from the old file's removal
        self._splitting_commit = 0  # the version of the last commit that has sealed a batch while other files were open
        self._inline_in_a_row = 0
        # The names of the latest unlinks, each with the first version of its batch, or 0 if it has none.
        self._unlinks: BoundedMap[tuple[int, bytes], int] = BoundedMap(_UNLINKS_MAX * _THREADS_MAX)
        self._unlinks_of: BoundedMap[int, deque[tuple[int, bytes]]] = BoundedMap(_THREADS_MAX)  # by thread

    # --- before a change ---

    def note_unlink(self, parent: int, name: bytes) -> None:
        """Record that a program asks to remove a name, with or without a lease."""
        latest = self._unlinks_of.get(THREAD.get()) or deque()
        self._unlinks_of.put(THREAD.get(), latest)
        if len(latest) == _UNLINKS_MAX:
            self._unlinks.pop(latest.popleft(), None)
        latest.append((parent, name))
        self._unlinks.put((parent, name), 0)

    def creates(self, ino: int) -> bool:
        """Return whether the current batch creates this file."""
        return self.batch is not None and ino in self.batch.files

    def before_create(self) -> asyncio.Future[None] | None:
        """Return a future that a create must wait for, or None if it may proceed.

        Without the wait, the create would split another file, or its own file would be split.
        """
        if self.batch is None or (self._sealed is None and not self.batch.is_full):
            return self._reached(self._splitting_commit) if self._splitting_commit else None
        # All waiting creates share this future. Without the shield, one cancelled caller would cancel the others.
        return asyncio.shield(self._stop_creates(self.batch))

    def before_name_change(self, named: list[int], *, is_step: bool = False) -> Awaitable[None] | None:
        """Return an awaitable that a change of names or attributes must wait for, or None. Creates use `before_create`.

        `named` has the inodes that the change involves. The wait lets other threads close their new files. But the caller's own
        thread may be the one that has these files open, so the wait lasts at most WRITE_BACK_S. After such a timeout, no change
        waits during the next AGE_MAX_S.
        """
        batch = self.batch
        if batch is None or not batch.open_files or not batch.open_files.isdisjoint(named):
            return None
        if (is_step and not batch.is_full) or self._loop.time() < self._no_waits_until_s:
            return None
        # Hold back creates, or new files could keep the batch open for the whole wait.
        self._stop_creates(batch)
        self._all_closed = self._all_closed or self._loop.create_future()
        return self._seal_after(self._all_closed, batch)

    async def _seal_after(self, all_closed: asyncio.Future[None], batch: Batch) -> None:
        """Wait until the batch's files are closed, and then seal it.

        Sealing wakes the waiting creates. It is done here, as the waiting change resumes, so that no create overtakes that
        change.
        """
        await asyncio.shield(all_closed)
        if batch is self.batch:
            self.seal()

    def before_sync(self) -> asyncio.Future[None] | None:
        """Return a future that an fsync must wait for before it sends the journal, or None.

        The other threads may never finish their files. So the wait times out, as in `before_name_change`, if no further fsync
        comes within WRITE_BACK_S.
        """
        self._end_writing(THREAD.get())
        batch = self.batch
        if batch is None or not self._writing or not self._no_waits_until_s <= self._loop.time() < batch.began_s + GROW_S:
            return None
        self._restart_timer(batch)
        self._syncs_may_go = self._syncs_may_go or self._loop.create_future()
        return self._syncs_may_go

    def _end_writing(self, thread: int) -> None:
        self._writing.pop(thread, None)
        if not self._writing:
            _wake(self._syncs_may_go)

    def _stop_creates(self, batch: Batch) -> asyncio.Future[None]:
        if self._sealed is None:
            self._sealed = self._loop.create_future()
            self._restart_timer(batch)
        return self._sealed

    def continues_burst(self, commit: pb.CommitSlices) -> bool:
        """Count a commit before it is added. Returns whether it has the inline data of a new file in a burst."""
        is_new = self.batch is not None and commit.ino in self.batch.open_files
        is_inline = not commit.spills and len(commit.slices) == 1 and bool(commit.slices[0].data)
        self._inline_in_a_row = self._inline_in_a_row + 1 if is_new and is_inline else 0
        return self._inline_in_a_row > BURST_FILES

    # --- changes and closes ---

    def add(
        self, request: pb.Request, kind: str, attr: bytes, version: int, may_begin: bool, acl_bytes: int = 0
    ) -> Batch | None:
        """Add a change to the current batch, or else seal that batch and, if `may_begin` is set, try a new one.

        Return the batch that has the change, or None if the change must be sent by itself.
        """
        batch = self.batch
        if batch is None or not batch.take(request, kind, attr, acl_bytes):
            if kind == "commit_slices" and (ino := request.commit_slices.ino) in self._late_commits:
                # The file is split: its create and its data are in different requests. A crash between them would leave it
                # incomplete, so `closing` must wait for this commit (invariant L8).
                self._late_commits[ino] = version
                # Sealing now splits the batch's other open files, whose commits would split the next batch in turn. To end that
                # chain, creates wait until this commit is answered.
                if batch is not None and batch.open_files - {ino}:
                    self._splitting_commit = version
            self.seal()
            if not begins_batch(request, kind) or not self._link.attachment.terms.read_write:
                return None
            batch = Batch(version, self._loop.time())
            if may_begin and batch.take(request, kind, attr, acl_bytes):
                self.batch = batch
                self._restart_timer(batch)
        if kind == "create":
            create = request.create
            self._late_commits[create.ino] = 0
            if self.batch is not None:
                self._writing[THREAD.get()] = create.ino
            if self._unlinks.pop((create.parent, create.name), batch.first) != batch.first:
                self._late_creates[create.ino] = version
        elif kind == "unlink":
            self._unlinks.put((request.unlink.parent, request.unlink.name), batch.first)
        return self.batch

    def seal_if_grown(self) -> None:
        """Seal the batch if it is full or GROW_S old, and its files are closed.

        All of the batch's changes must be in the journal's queue already, because sealing sends them from there.
        """
        batch = self.batch
        if batch is not None and not batch.open_files and (batch.is_full or self._loop.time() >= batch.began_s + GROW_S):
            self.seal(ends_burst=False)
            self._link.sender.flush()

    def closing(self, ino: int) -> asyncio.Future[None] | None:
        """Handle the close of a file whose data is committed.

        Return a future that completes once a crash would leave a new file whole or absent (invariant L8), or None if that is
        true already.
        """
        if late_commit := self._late_commits.get(ino):
            if (answered := self._reached(late_commit)) is not None:
                return answered
            self.released(ino)
        elif late_create := self._late_creates.get(ino):
            return self._reached(late_create)  # the file stays new, because its data may still come
        elif self.batch is not None and self.batch.has_data(ino):
            # A file without data still counts as open, because a shell closes `> f` once before it writes.
            self.released(ino)
        return None

    def released(self, ino: int) -> None:
        """Stop treating a file as new, so that its batch no longer waits for it."""
        batch = self.batch
        self._late_creates.pop(ino, None)
        if self._late_commits.pop(ino, None) is None or batch is None:
            return
        batch.open_files.discard(ino)
        for thread in [thread for thread, newest in self._writing.items() if newest == ino]:
            self._end_writing(thread)
        if batch.open_files:
            return
        if self._all_closed is not None:
            _wake(self._all_closed)
        else:
            self.seal_if_grown()

    # --- sealing ---

    def _restart_timer(self, batch: Batch) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(WRITE_BACK_S, self._seal_if_due, batch, batch.changes)

    def _seal_if_due(self, batch: Batch, changes_before: int) -> None:
        is_busy = batch.open_files or batch.changes > changes_before
        is_awaited = self._sealed is not None or self._syncs_may_go is not None
        if is_busy and not is_awaited and self._loop.time() < batch.began_s + AGE_MAX_S - WRITE_BACK_S:
            self._restart_timer(batch)
            return
        if batch.open_files and (self._all_closed is not None or self._syncs_may_go is not None):
            # The wait has timed out, perhaps because the waiting thread itself has the files open. Suspend such waits, or each
            # of that thread's changes would be delayed in the same way.
            self._no_waits_until_s = self._loop.time() + AGE_MAX_S
        self.seal()
        self._link.sender.flush()

    def seal(self, *, ends_burst: bool = True) -> None:
        """Seal the batch, if there is one."""
        if self._timer is None:
            return
        self._timer.cancel()
        _wake(self._all_closed)
        _wake(self._sealed)
        _wake(self._syncs_may_go)
        self._writing.clear()
        self.batch = self._timer = self._all_closed = self._sealed = self._syncs_may_go = None
        if ends_burst:
            self._inline_in_a_row = 0
        self._ship()


def _wake(waiting: asyncio.Future[None] | None) -> None:
    if waiting is not None and not waiting.done():
        waiting.set_result(None)
