"""Divides work between forked processes. They inherit all data of the caller, so only their results are copied.

A child has no threads of its parent. So the work must not use gRPC, or an object store that the parent has opened. A
process that uses gRPC calls `grpc_engine.ignore_forks` first.
"""

from __future__ import annotations

import gc
import marshal
import os
import select
import signal
import struct
import tempfile
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import islice
from typing import Any, Final, NamedTuple, TypeVar

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.pidfd import pidfd_open

#: For a title, a function that is called with how much more is done, and how much there is in all.
Progress = Callable[[str], AbstractContextManager[Callable[[int, int], None]]]

_P = TypeVar("_P")
_T = TypeVar("_T")

#: By default. More would gain little, and each takes up to 100 MiB.
_PROCESSES_MAX: Final = 8
#: Ended children whose results wait for those of an earlier one. Each has two descriptors.
_WAITING_MAX: Final = 64
_BATCH: Final = 1024
_LENGTH: Final = struct.Struct(">Q")


def silent(_title: str) -> AbstractContextManager[Callable[[int, int], None]]:
    """A Progress that shows nothing."""
    return nullcontext(lambda count, total: None)


class Processes(NamedTuple):
    """Runs work in up to `most` processes; 0 = one for each core, up to eight. With 1, the caller does all the work."""

    most: int = 1
    progress: Progress = silent

    @property
    def limit(self) -> int:
        return self.most or min(len(os.sched_getaffinity(0)), _PROCESSES_MAX)

    def map(self, title: str, work: Callable[[_P], Iterable[_T]], parts: Sequence[_P]) -> Iterator[_T]:
        """All that `work` yields for each part, in order. It must be plain data: numbers, strings, tuples and the like. Each
        part gets a process, unless it is the only one. Raises ClientError if one fails, and OSError."""
        if len(parts) == 1:
            yield from work(parts[0])
            return
        with self.progress(title) as advance:
            advance(0, len(parts))
            if self.limit > 1:
                yield from self._forked(work, deque(parts), lambda: advance(1, len(parts)))
                return
            for part in parts:
                yield from work(part)
                advance(1, len(parts))

    def _forked(self, work: Callable[[_P], Iterable[_T]], left: deque[_P], on_done: Callable[[], None]) -> Iterator[_T]:
        children = deque[_Child]()
        try:
            while left or children:
                running = {child.pidfd: child for child in children if child.status is None}
                if left and len(running) < self.limit and len(children) - len(running) < _WAITING_MAX:
                    children.append(_Child(work, left.popleft()))
                elif children[0].status is not None:
                    yield from children[0].results()
                    children.popleft().close()
                else:
                    running[_readable(running)].wait()
                    on_done()
        finally:
            for child in children:
                child.close()


def _readable(descriptors: Iterable[int]) -> int:
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return poll.poll()[0][0]


class _Child:
    """Writes lists of results to a temporary file. After an error, the file holds its text instead."""

    def __init__(self, work: Callable[[_P], Iterable[Any]], part: _P) -> None:
        self.status: int | None = None
        self._file = tempfile.TemporaryFile()  # noqa: SIM115  # `close` does
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about threads
            self._pid = os.fork()
        if not self._pid:
            status: int = ExitCode.FAILURE
            try:
                gc.freeze()  # the parent's garbage may own connections and locks
                status = self._write(work, part)
            finally:
                os._exit(status)
        self.pidfd = pidfd_open(self._pid)

    def _write(self, work: Callable[[_P], Iterable[Any]], part: _P) -> int:
        try:
            results = iter(work(part))
            while batch := list(islice(results, _BATCH)):
                data = marshal.dumps(batch)
                self._file.write(_LENGTH.pack(len(data)) + data)
            self._file.flush()
        except Exception as error:
            os.ftruncate(self._file.fileno(), 0)
            text = str(error) if isinstance(error, ClientError | OSError) else f"a worker process failed: {error!r}"
            os.pwrite(self._file.fileno(), text.encode(errors="replace"), 0)
            return error.exit_code if isinstance(error, ClientError) else ExitCode.FAILURE
        return ExitCode.OK

    def wait(self) -> None:
        """Wait for the process to end. Raises ClientError if it has failed."""
        self.status = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])
        if self.status < 0:
            raise ClientError(f"a worker process was killed by signal {-self.status}; check for a lack of memory, and repeat")
        if self.status:
            text = os.pread(self._file.fileno(), 4096, 0).decode(errors="replace")
            raise ClientError(text or "a worker process failed", exit_code=self.status)

    def results(self) -> Iterator[Any]:
        self._file.seek(0)
        while head := self._file.read(_LENGTH.size):
            yield from marshal.loads(self._file.read(*_LENGTH.unpack(head)))

    def close(self) -> None:
        if self.status is None:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
        os.close(self.pidfd)
        self._file.close()
