"""Keeps programs that hold a lost inode away from a new inode with the same number.

A state that has gone back may assign a number again (core/cluster/forks.py). The kernel and the client's tables name an inode
only by that number, so the client also remembers the birth time of each inode that a program or the kernel holds.

Rules
 - After a rollback, the client sends nothing else until it knows which of these inodes are *lost*: missing, or born at another
   time. Numbers are assigned in ascending order, so the check goes downwards, and ends at the first inode that has survived.
 - A request that names a lost inode fails with ESTALE.
 - A new inode with that number is neither cached nor handed out, until the lost one is no longer held.
 - That also applies if the new inode is in another volume of the client (junctions/volumes.py).
 - The kernel holds its inodes across a takeover, so a HeldLog passes all this on to the next process.
 - It also holds them while an attached volume is closed, so all this outlives the session (junctions/log.py).
 - If a process gets only a *partial* list, it cannot tell which inodes are lost. After a rollback, all count as lost.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from keelfs.base.bounded import Recent
from keelfs.base.errors import FsError, Refusal
from keelfs.base.log import get_logger
from keelfs.client.session.events import SessionEvents
from keelfs.core.operations import REQUESTS
from keelfs.core.snapshots.namespace import INO_BITS, number_in, split
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from keelfs.client.attr import Attr
    from keelfs.client.operations import DirItem
    from keelfs.client.session.attachment import Attachment
    from keelfs.client.session.sender import RequestSender
    from keelfs.client.session.session import Session

_BIRTH: Final = slice(88, 96)  # protos/attr_layout.py
#: Over twice what the kernel keeps (fuseclient/kernel/nodes.py). Only entries that never reach it can add up to this.
HELD_MAX: Final = 4_000_000
_BATCH: Final = 256
#: While all inodes count as lost, the root still answers these. The attach has found it, and they hand out no inode.
_ABOUT_ROOT: Final = frozenset({"getattr", "getxattr", "statfs"})
_MOUNT_AGAIN: Final = "the servers returned to an older state, and this mount cannot tell which files are lost; mount again"

_log = get_logger(__name__)


class HeldLog(Protocol):
    """Keeps a copy of HeldInodes (fuseclient/takeover/held.py)."""

    def save(self, ino: int, birth: bytes, *, is_lost: bool = False) -> None: ...

    def drop(self, ino: int) -> None: ...

    def set_unchecked(self, is_unchecked: bool) -> None: ...

    def set_has_lost(self, has_lost: bool) -> None: ...


class HeldInodes:
    """The birth times of the held inodes. `lost` has those of the lost ones, and is normally empty."""

    def __init__(self) -> None:
        self.births: Recent[int, bytes] = Recent(HELD_MAX)
        self.lost: dict[int, bytes] = {}
        self.snapshot_slots: set[int] = set()  # of all inodes that were ever in `births`; 0 is the live state
        self.root = 0
        self.is_unchecked = False  # the state has gone back, and `lost` is not complete yet
        self.is_partial = False  # the kernel may hold inodes that `births` lacks
        self.spared: Collection[int] | None = None  # set by `lose_all`
        self.has_lost = False  # whether any inode is lost, or may turn out to be
        self.log: HeldLog | None = None

    def note(self, attr: Attr) -> None:
        """Call this before an inode is handed out. Raises ESTALE if it has the number of a lost one."""
        if self.has_lost and self.is_taken(attr):
            raise FsError(
                errno.ESTALE, f"inode number {attr.ino} is still in use here for a lost file; close it, or mount again"
            )
        self.births.put(attr.ino, attr.raw[_BIRTH])
        self.snapshot_slots.add(attr.ino >> INO_BITS)
        if self.log is not None:
            self.log.save(attr.ino, attr.raw[_BIRTH])

    def note_all(self, items: Iterable[DirItem]) -> None:
        """Like `note`, for a listing. It has no attributes for the number of a lost inode, because none are cached."""
        put, log = self.births.put, self.log
        for _, ino, _, _, attr in items:
            if attr is not None:
                put(ino, attr.raw[_BIRTH])
                self.snapshot_slots.add(ino >> INO_BITS)
                if log is not None:
                    log.save(ino, attr.raw[_BIRTH])

    def note_lost(self, ino: int, birth: bytes) -> None:
        self.lost[ino] = birth
        self.update_has_lost()
        if self.log is not None:
            self.log.save(ino, birth, is_lost=True)

    def set_unchecked(self, is_unchecked: bool) -> None:
        self.is_unchecked = is_unchecked
        self.update_has_lost()
        if self.log is not None:
            self.log.set_unchecked(is_unchecked)

    def lose_all(self, spared: Collection[int] = ()) -> None:
        """Count every inode as lost from now on, except the root and those that are known to have survived."""
        _log.error(_MOUNT_AGAIN)
        self.spared = spared
        self.update_has_lost()

    def update_has_lost(self) -> None:
        self.has_lost = bool(self.lost) or self.is_unchecked or self.spared is not None
        if self.log is not None:
            self.log.set_has_lost(self.has_lost)

    def forget(self, inodes: Iterable[int]) -> None:
        for ino in inodes:
            self.births.drop(ino)
            self.lost.pop(ino, None)
            if self.log is not None:
                self.log.drop(ino)
        if self.has_lost:
            self.update_has_lost()

    def is_lost(self, ino: int) -> bool:
        return ino in self.lost or (self.spared is not None and ino != self.root and ino not in self.spared)

    def holds(self, ino: int) -> bool:
        """Whether an inode with this number is held or counts as lost, in the live state or in a snapshot."""
        numbers = numbers_in(self.snapshot_slots, ino)
        return self.is_lost(ino) or any(self.births.peek(number) is not None for number in numbers)

    def is_taken(self, attr: Attr) -> bool:
        """Whether a lost inode has the number of this one."""
        if not self.has_lost:
            return False
        # It was only out of reach, as at a mirror that lags.
        if self.spared is None and self.lost.get(attr.ino) == attr.raw[_BIRTH]:
            del self.lost[attr.ino]
            self.note(attr)
            self.update_has_lost()
        return self.is_lost(attr.ino)

    def names_lost(self, request: pb.Request) -> bool:
        inodes = named_inodes(request)
        if self.spared is None or request.WhichOneof("op") in _ABOUT_ROOT:
            return any(map(self.is_lost, inodes))
        # The root is refused too. Otherwise programs could create files there that they cannot use.
        return any(ino in self.lost or ino not in self.spared for ino in inodes)


def numbers_in(snapshot_slots: Iterable[int], ino: int) -> list[int]:
    """Return the number that an inode has in each of these slots."""
    live = split(ino)[1]
    return [number_in(slot, live) for slot in snapshot_slots]


def named_inodes(request: pb.Request) -> Iterator[int]:
    kind = request.WhichOneof("op")
    if kind == "run":
        for step in request.run.steps:
            yield from named_inodes(step)
    elif kind is not None:
        yield from filter(None, (getattr(getattr(request, kind), use.field) for use in REQUESTS[kind].uses))


class LossCheck:
    """Finds the lost inodes after a rollback, and screens the session's requests."""

    def __init__(self, held: HeldInodes, session: Session, sender: RequestSender, events: SessionEvents) -> None:
        self._held = held
        self._session = session
        self._sender = sender
        self._unchecked: list[int] | None = None  # in ascending order; None unless a check is under way
        self._probes: set[int] = set()  # the IDs of the check's own requests
        self._batch: asyncio.Future[list[pb.Response | BaseException]] | None = None
        events.gone_back.subscribe(self._gone_back)
        events.attached.subscribe(self._attached)
        events.stream_started.subscribe(self._stream_started)

    def _gone_back(self) -> None:
        self._unchecked = None  # a check that is under way must begin again
        self._held.set_unchecked(True)
        if self._held.is_partial:
            self._held.lose_all()

    def _attached(self, _: Attachment) -> None:
        held = self._held
        if held.is_unchecked and not held.is_partial and self._unchecked is None:
            self._unchecked = sorted(held.births.keys(), key=lambda ino: split(ino)[1])
        if held.has_lost:
            self._session.set_screen(self._screen)

    def _stream_started(self) -> None:
        if self._unchecked is not None:
            self._ask(self._unchecked)

    def _screen(self, request: pb.Request) -> bool:
        if self._unchecked is not None:
            return request.id in self._probes
        if not self._held.has_lost:
            self._session.set_screen(None)
        elif self._held.names_lost(request):
            if self._held.spared is not None:
                raise FsError(errno.ESTALE, _MOUNT_AGAIN)
            raise FsError(errno.ESTALE, "the file was lost when the servers returned to an older state; open it again")
        return True

    def _ask(self, unchecked: list[int]) -> None:
        inodes = unchecked[: -_BATCH - 1 : -1]
        requests = [pb.Request(getattr=pb.GetAttr(ino=ino), at_once=True) for ino in inodes]
        self._batch = asyncio.gather(
            *[self._sender.submit(request, False, None) for request in requests], return_exceptions=True
        )
        self._probes.update(request.id for request in requests)
        self._batch.add_done_callback(partial(self._answered, unchecked, inodes))

    def _answered(
        self, unchecked: list[int], inodes: Sequence[int], batch: asyncio.Future[list[pb.Response | BaseException]]
    ) -> None:
        if batch is not self._batch or unchecked is not self._unchecked:
            return
        for ino, answer in zip(inodes, batch.result(), strict=True):
            if isinstance(answer, BaseException) and not _is_verdict(answer):
                return  # the next stream repeats the check
            unchecked.pop()
            if (birth := self._held.births.peek(ino)) is None:
                continue
            if isinstance(answer, BaseException):
                if ino != self._held.root:  # the attach has found it, and no lookup could correct a mistake
                    self._held.note_lost(ino, birth)
            elif answer.attr[_BIRTH] != birth:
                self._held.note_lost(ino, birth)
            else:
                unchecked.clear()
                break
        if unchecked:
            self._ask(unchecked)
            return
        self._unchecked = self._batch = None
        self._held.set_unchecked(False)
        self._probes.clear()
        self._session.set_screen(self._screen)
        self._sender.flush()


def _is_verdict(error: BaseException) -> bool:
    """Whether the service has answered that it shows no such inode."""
    return isinstance(error, Refusal) or (isinstance(error, FsError) and error.errno == errno.ESTALE)
