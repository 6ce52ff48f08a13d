"""Decides when the journal's current batch (batch.py) is *sealed*: it takes no more changes, and may be sent.

A batch is sealed when its files are closed and it is full, idle or GROW_S old. Before that, only a change that does not fit,
a barrier, or AGE_MAX_S seals it. A file that is open then is *split*: its data follows its create, so its `close` waits for the
service (invariant L8). That costs a round trip and an upload. Three rules keep splits rare:

- When the batch is full, creates wait until it is sealed.
- Another change of names that does not fit, such as a link, lets other threads close their files first.
- The commit of a split file seals the next batch, and may split further files. Creates then wait until it is answered.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from keelfs.client.lease.batch import Batch, begins_batch
from keelfs.client.lease.link import SessionLink
from keelfs.client.session.sender import WRITE_BACK_S
from keelfs.protos import meta_pb2 as pb

#: How long a batch waits for its files to be closed.
AGE_MAX_S: Final = 0.5
#: How long a batch grows while files keep coming. The last file still has the rest of AGE_MAX_S.
GROW_S: Final = 0.2
#: After so many inline files in a row, new files are a *burst*. Other data ends it, and so does a batch that is sealed early.
BURST_FILES: Final = 64


class Batcher:
    """`batch`: the one that is not sealed yet. Its changes are the last ones in the journal's queue."""

    def __init__(
        self, link: SessionLink, reached: Callable[[int], asyncio.Future[None] | None], ship: Callable[[], None]
    ) -> None:
        """`reached`: Journal.reached. `ship` passes the journal's queue to the session, as far as it is ready."""
        self.batch: Batch | None = None
        self._link = link
        self._reached = reached
        self._ship = ship
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None  # runs while there is a batch
        self._sealed: asyncio.Future[None] | None = None  # exists while creates have to wait
        self._all_closed: asyncio.Future[None] | None = None  # exists while other changes of names wait
        self._no_waits_until_s = 0.0  # because such a change has waited in vain
        self._late_commits: dict[int, int] = {}  # of each new file until it is closed: the last one outside its batch, or 0
        self._splitting_commit = 0  # the last late commit that has split other files
        self._inline_in_a_row = 0

    # --- before a change ---

    def before_create(self) -> asyncio.Future[None] | None:
        """What a create has to wait for, so that it neither splits a file nor is split itself. None: nothing."""
        if self.batch is None or (self._sealed is None and not self.batch.is_full):
            return self._reached(self._splitting_commit) if self._splitting_commit else None
        return asyncio.shield(self._stop_creates(self.batch))

    def before_name_change(self, named: list[int], *, is_step: bool = False) -> Awaitable[None] | None:
        """The same for another change of names, which concerns these inodes. Its own thread may have the open files. So it
        waits for WRITE_BACK_S at most, and in vain only once in AGE_MAX_S."""
        batch = self.batch
        if batch is None or not batch.open_files or not batch.open_files.isdisjoint(named):
            return None
        if (is_step and not batch.is_full) or self._loop.time() < self._no_waits_until_s:
            return None
        self._stop_creates(batch)
        self._all_closed = self._all_closed or self._loop.create_future()
        return self._seal_after(self._all_closed, batch)

    async def _seal_after(self, all_closed: asyncio.Future[None], batch: Batch) -> None:
        """Seal only when the waiting change goes on, so that no create gets ahead of it."""
        await asyncio.shield(all_closed)
        if batch is self.batch:
            self.seal()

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
        """Returns the batch that takes a change, if any. Seals the one that does not. `may_begin`: a new one."""
        batch = self.batch
        if batch is None or not batch.take(request, kind, attr, acl_bytes):
            if kind == "commit_slices" and (ino := request.commit_slices.ino) in self._late_commits:
                self._late_commits[ino] = version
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
            self._late_commits[request.create.ino] = 0
        return self.batch

    def seal_if_grown(self) -> None:
        """Seal the batch if it is full or GROW_S old, and its files are closed. The journal must have all its changes."""
        batch = self.batch
        if batch is not None and not batch.open_files and (batch.is_full or self._loop.time() >= batch.began_s + GROW_S):
            self.seal(ends_burst=False)
            self._link.sender.flush()

    def closing(self, ino: int) -> asyncio.Future[None] | None:
        """A program closes a file whose data is committed. Completes when a crash would leave a new file whole or absent."""
        if late_commit := self._late_commits.get(ino):
            if (answered := self._reached(late_commit)) is not None:
                return answered
            self.released(ino)
        elif self.batch is not None and self.batch.has_data(ino):  # a shell closes `> f` once before it writes
            self.released(ino)
        return None

    def released(self, ino: int) -> None:
        """Further changes of the file are those of an existing one."""
        batch = self.batch
        if self._late_commits.pop(ino, None) is None or batch is None:
            return
        batch.open_files.discard(ino)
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
        if is_busy and self._sealed is None and self._loop.time() < batch.began_s + AGE_MAX_S - WRITE_BACK_S:
            self._restart_timer(batch)
            return
        if batch.open_files and self._all_closed is not None:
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
        self.batch = self._timer = self._all_closed = self._sealed = None
        if ends_burst:
            self._inline_in_a_row = 0
        self._ship()


def _wake(waiting: asyncio.Future[None] | None) -> None:
    if waiting is not None and not waiting.done():
        waiting.set_result(None)
