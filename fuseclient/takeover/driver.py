"""The kernel driver of a worker: records handles and unanswered requests, and continues where an earlier worker stopped."""

from __future__ import annotations

import asyncio
import dataclasses
import errno
import struct
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from keelfs.base.log import get_logger
from keelfs.client.operations import Caller, Operations
from keelfs.client.statistics.meter import RequestMeter
from keelfs.fuseclient.kernel import codec
from keelfs.fuseclient.kernel import protocol as p
from keelfs.fuseclient.kernel.loop import KernelDriver
from keelfs.fuseclient.kernel.mount import KernelMount
from keelfs.fuseclient.kernel.negotiation import DriverOptions, Negotiated
from keelfs.fuseclient.kernel.protocol import Opcode
from keelfs.fuseclient.kernel.routes import OnSignal, Reply, Route, RouteContext
from keelfs.fuseclient.takeover.connection import FuseConnection
from keelfs.fuseclient.takeover.records import TakeoverRecords
from keelfs.fuseclient.takeover.requests import CURRENT, WRITTEN
from keelfs.fuseclient.takeover.tree import RecordedTree

#: A request gets EIO when this many workers in a row have died while they ran it.
TRIES_MAX: Final = 10
#: Or this many while it waited. That is rarely its fault: an fsync may wait for a slow store while workers are killed.
_BLAME_MAX: Final = 100

_NUMBER: Final = p.UNIQUE_RESEND - 1
_unpack_start: Final = struct.Struct("<4xIQQ").unpack_from  # opcode, unique, node id
_CREATING: Final = frozenset(map(int, (Opcode.CREATE, Opcode.TMPFILE)))
_OPENING: Final = _CREATING | {int(Opcode.OPEN)}
_NAMING: Final = _CREATING | set(map(int, (Opcode.MKDIR, Opcode.MKNOD, Opcode.SYMLINK, Opcode.LINK)))
#: Requests that may write, or make a change that must happen only once.
_CHANGING: Final = (_OPENING | _NAMING).union(
    map(int, (Opcode.UNLINK, Opcode.RMDIR, Opcode.RENAME, Opcode.RENAME2, Opcode.SETATTR, Opcode.SETXATTR, Opcode.REMOVEXATTR)),
    map(int, (Opcode.WRITE, Opcode.IOCTL, Opcode.FALLOCATE, Opcode.COPY_FILE_RANGE, Opcode.COPY_FILE_RANGE_64)),
)

_log = get_logger(__name__)


class RecordingDriver(KernelDriver):
    """Serves a connection whose INIT is answered."""

    def __init__(
        self,
        connection: FuseConnection,
        operations: Operations,
        options: DriverOptions,
        records: TakeoverRecords,
        tree: RecordedTree,
        *,
        mount: KernelMount | None,
        meter: RequestMeter | None,
    ) -> None:
        self._resends = connection.resends
        super().__init__(connection.fd, operations, options, mount=mount, meter=meter)
        if not self._resends:
            self._read_into(connection.buffer)
            self._senders = None  # a successor would know nothing of a request or an answer that a thread had
        self._connection = connection
        self._tree = tree
        self._port.truncations = records.truncations()
        self._recorded = records.requests
        self._continues = False
        self.instead_of_stop: Callable[[RecordingDriver], None] | None = None
        #: Handles of earlier workers, by the request that opened them.
        self._opened_by = {handle.unique: (handle.ino, fh) for fh, handle in records.handles.items()}

    def begin(self, agreed: Negotiated, *, continues: bool) -> None:
        """Call this before `serve`. `continues`: an earlier worker has served the connection."""
        self._begin(agreed)
        self._port.caches_listings = False  # a successor does not know the open directories, so it could not drop them
        self._port.limit_name_lifetime("with takeover")  # nor does it know the names
        self._tree.referenced = self._port.nodes
        self._continues = continues
        if not continues:
            return
        self._notifier.has_inherited = True
        write = self._routes[Opcode.WRITE]
        self._write_data = write.call
        self._routes[Opcode.WRITE] = dataclasses.replace(write, call=self._write_once)
        if not self._resends:
            for volume in self._tree:  # no record says which handles the refused writes have used
                for ino, fh in volume.records.inherited_writers:
                    self._port.truncations.write_failed(ino, fh)
            for unique, (opcode, _) in self._recorded.tries.items():
                self._connection.refuse(unique, is_lookup=opcode == Opcode.LOOKUP)
        self._port.nodes.add_all(ino for volume in self._tree for ino in volume.records.inherited_inodes)
        self._notifier.old_acls.update(self._port.nodes)

    async def serve(self) -> None:
        asyncio.get_running_loop().call_soon(self._receive_resent)
        await super().serve()

    async def stop(self) -> None:
        if self.instead_of_stop is None:
            await super().stop()
        else:
            self.instead_of_stop(self)

    def stop_reading(self) -> list[asyncio.Future[Any]]:
        """Leave further requests to a successor. Returns the operations under way, without waits for locks."""
        self._intake.stop()
        return [pending.future for pending in self._pending.values() if pending.route.on_signal is not OnSignal.CANCELS]

    @property
    def has_ended(self) -> bool:
        return self._ended is not None and self._ended.done()

    # --- requests

    def _receive_resent(self) -> None:
        first, read = self._connection.first, self._read

        def read_until_empty() -> int | None:
            size = read()
            if size is None and self._read is read_until_empty:
                self._read = read
                self._recorded.all_resent()
                self._opened_by.clear()
            return size

        if first:
            self._frame[: len(first)] = first
            self._receive(len(first))
        self._read = read_until_empty
        self._on_readable()

    def _receive(self, size: int) -> float:
        opcode, unique, nodeid = _unpack_start(self._buffer)
        if self._continues and nodeid > p.ROOT_ID and nodeid not in self._port.nodes:
            self._port.nodes.add(nodeid)  # the kernel has it from an earlier worker
            self._notifier.old_acls.add(nodeid)
        if opcode in _CHANGING:
            self._recorded.begin(unique & _NUMBER)
        if unique & p.UNIQUE_RESEND and opcode in self._routes:
            return self._receive_again(size, opcode, unique, nodeid)
        return super()._receive(size)

    def _receive_again(self, size: int, opcode: int, unique: int, nodeid: int) -> float:
        number, now_s = unique & _NUMBER, time.monotonic()
        opened = self._opened_by.pop(number, None)
        if opened is not None:  # the kernel never got this handle
            self._port.close(*opened)
        blame = self._recorded.came_again(number, now_s)
        if blame >= _BLAME_MAX and opcode != Opcode.SETLKW:
            _log.error(
                "a request fails with EIO, because the mount's process died each time it came", request=Opcode(opcode).name
            )
            if opcode == Opcode.WRITE:
                self._port.note_failure(nodeid, self._routes[opcode].decode(self._frame, size))
            self._send_error(unique, errno.EIO)
            return now_s
        self._recorded.note_try(number, blame + _BLAME_MAX // TRIES_MAX, now_s)
        now_s = super()._receive(size)
        if unique in self._pending:
            self._recorded.note_try(number, blame + 1, now_s)
        return now_s

    def _write_once(self, port: RouteContext, ino: int, request: codec.Write, caller: Caller) -> Any:
        first = self._recorded.repeated(CURRENT.get(), WRITTEN)
        if first is None:
            return self._write_data(port, ino, request, caller)
        request.data.release()
        return port.operations.written_before(ino, request.fh, request.offset, first.bytes_done)

    def _answer_later(
        self,
        unique: int,
        route: Route,
        ino: int,
        request: Any,
        caller: Caller,
        awaitable: Awaitable[Any],
        port: RouteContext | None = None,
    ) -> None:
        if not self._resends:
            self._recorded.note_try(unique, route.opcode, time.monotonic())  # it never comes again, so it needs no blame
        elif unique & p.UNIQUE_RESEND and route.opcode in _NAMING:  # the name may have changed since the recorded outcome
            port = self._port.doubtful()
        super()._answer_later(unique, route, ino, request, caller, awaitable, port)

    # --- answers

    def _send(self, unique: int, route: Route, ino: int, pid: int, value: Any, reply: Reply) -> None:
        if route.opcode in _OPENING:
            file, opened = (value[0].ino, value[1]) if route.opcode in _CREATING else (ino, value)
            if (volume := self._tree.volume_of(file)) is not None:
                volume.records.opened(file, opened.fh, unique & _NUMBER)
        super()._send(unique, route, ino, pid, value, reply)
        if self._recorded.open:
            self._recorded.answered(unique & _NUMBER)

    def _send_error(self, unique: int, code: int) -> None:
        super()._send_error(unique, code)
        self._recorded.answered(unique & _NUMBER)
