"""A tier that hands the fetches of whole blocks to data processes. Each block always goes to the same one.

The processes only add speed. If one is busy, gives up, hangs or dies, the fetch goes on to the mount's own tiers. Only those
retry, and report errors. Nothing waits in a queue here, and so a store that hangs does not delay cached reads.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
import subprocess
import sys
import threading
from collections import Counter, deque
from collections.abc import Callable
from typing import Final

from keelfs.base import buffers
from keelfs.base.log import get_logger
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.base.tasks import BackgroundTasks, in_daemon_thread
from keelfs.base.workers import Workers
from keelfs.client.blocks.cache_settings import CacheSettings
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.blocks.tier import Fetch, Found, Tier
from keelfs.client.data.processes.protocol import ANSWER, READY, REQUEST, Setup, Source
from keelfs.client.session.token_source import TOKEN_VARIABLE
from keelfs.objects.key_source import KEY_VARIABLE
from keelfs.objects.volume_settings import DataAccess, VolumeSettings

#: For a smaller block, the exchange takes as long as the fetch.
_BLOCK_BYTES_MIN: Final = 512 << 10
_CHANNELS_MAX: Final = 32  # of one process
_PATIENCE_S: Final = 20.0
#: A process is killed if it takes longer to start, to answer, or to end.
_START_S: Final = 120
_ANSWER_S: Final = 30
_END_S: Final = 10
_RESTARTS: Final = RetryPolicy(1.0, 60.0)
_COMMAND: Final = (sys.executable, "-P", "-m", "keelfs.client.data.processes.child")
#: A process needs neither, and other programs of the user can read its environment while it starts.
_WITHHELD: Final = (KEY_VARIABLE, TOKEN_VARIABLE)

_log = get_logger(__name__)

_Answer = tuple[Source, int, memoryview]  # with the bytes that the store has sent, and the payload


class DataProcesses:
    """Owns `count` processes, which start with the first `follow`. For the event loop.

    `settings`: the mount's. Each process has a buffer of `buffer_bytes`. `cache`: the disk cache with its identity."""

    def __init__(self, count: int, buffer_bytes: int, settings: DataSettings, cache: tuple[CacheSettings, str] | None) -> None:
        self._settings, self._buffer_bytes = settings, buffer_bytes
        self._cache = cache or (CacheSettings((), 0), "")
        self._count, self._channels = count, min(buffer_bytes // (2 * settings.block_bytes), _CHANNELS_MAX)
        self._workers = Workers("data-process", count * self._channels + 1)  # one for calls that find no idle channel
        self._setup: Setup | None = None
        self._keepers: list[_Keeper] = []
        self._tasks = BackgroundTasks()
        self._counts: Counter[str] = Counter()

    @property
    def pids(self) -> list[int]:
        """Of the processes that are ready."""
        return [keeper.process.pid for keeper in self._keepers if keeper.process is not None]

    def follow(self, volume: VolumeSettings) -> None:
        """Replace the processes if the volume's store has changed. With presigned URLs there are none: URLs need a session."""
        settings, (cache, identity) = self._settings, self._cache
        setup = Setup(
            stores=(volume.store_url, volume.mirror_store, volume.previous_store),
            sources=volume.sources,
            prefix=settings.volume,
            origins=tuple(settings.origins.items()),
            uuid=settings.uuid,
            block_bytes=settings.block_bytes,
            buffer_bytes=self._buffer_bytes,
            patience_s=min(settings.store.timeout_s or _PATIENCE_S, _PATIENCE_S),
            cache_directories=tuple(map(os.fspath, cache.directories)),
            cache_limit_bytes=cache.limit_bytes,
            cache_free_share=cache.free_share,
            cache_identity=identity,
        )
        if volume.data_access is DataAccess.PRESIGNED:
            _log.warning("--data-processes has no effect, because this mount uses presigned URLs")
            self._replace(None)
        elif setup != self._setup:
            self._replace(setup)

    def tier(self, further: Tier, missed: Callable[[Fetch], None]) -> Tier:
        """`missed` is told of each block that a process has not found in the disk cache."""
        return _ProcessTier(self, further, missed if self._cache[0].directories else lambda fetch: None)

    def stats(self) -> dict[str, int]:
        """What the processes add to Transfers.stats."""
        return dict(self._counts)

    async def fetch(self, ref: BlockRef) -> Found | None:
        """None if no process has delivered the block. Raises FsError if the mount lacks the block's key."""
        process = self._keepers[hash(ref) % self._count].process if self._keepers else None
        if process is None or not process.idle or (answer := await self._workers.run(self._ask, process, ref)) is None:
            return None
        source, fetched_bytes, payload = answer
        self._counts["fetched_bytes"] += fetched_bytes
        self._counts["cache_hits" if source == Source.DISK else "cache_misses"] += bool(self._cache[0].directories)
        return Found(0, payload, is_from_store=source == Source.STORE)

    async def close(self) -> None:
        """The processes finish their writes to the disk cache."""
        self._count = 0  # a late `follow` starts none
        self._replace(None)
        self._workers.close()
        await self._tasks.wait()

    def _replace(self, setup: Setup | None) -> None:
        for keeper in self._keepers:
            keeper.task.cancel()
        self._setup = setup
        self._keepers = [] if setup is None else [_Keeper(setup, self._channels) for _ in range(self._count)]
        for keeper in self._keepers:
            self._tasks.add(keeper.task)

    def _ask(self, process: _Process, ref: BlockRef) -> _Answer | None:
        objects = self._settings.objects
        return process.ask(ref, self._settings.codec.key_of(objects.block(objects.key(*ref))))


class _ProcessTier:
    def __init__(self, processes: DataProcesses, further: Tier, missed: Callable[[Fetch], None]) -> None:
        self._processes, self._further, self._missed = processes, further, missed

    async def read(self, fetch: Fetch) -> Found:
        is_suitable = fetch.is_whole and fetch.ref.size >= _BLOCK_BYTES_MIN and not fetch.is_warming
        if not is_suitable or (found := await self._processes.fetch(fetch.ref)) is None:
            return await self._further.read(fetch)
        if found.is_from_store:
            self._missed(fetch)
        return found


class _Keeper:
    """Keeps one process running. `process`: while one is ready. For the event loop."""

    def __init__(self, setup: Setup, channels: int) -> None:
        self.process: _Process | None = None
        self.task = asyncio.create_task(self._keep(setup, channels))

    async def _keep(self, setup: Setup, channels: int) -> None:
        backoff = Backoff(_RESTARTS)
        while True:
            try:
                why = await self._run(_Process(setup, channels), backoff)
            except OSError as error:
                why = str(error)
            _log.warning("a data process has ended; the mount fetches its blocks until the next one runs", why=why)
            await asyncio.sleep(backoff.next())

    async def _run(self, process: _Process, backoff: Backoff) -> str:
        """Until the process ends, or the task is cancelled. Returns how it has ended."""
        try:
            if await in_daemon_thread(process.start):
                self.process = process
                _log.info("a data process is ready", pid=process.pid)
                await in_daemon_thread(process.await_end)
        finally:
            self.process = None
            why = await in_daemon_thread(process.stop)
        if process.has_served:
            backoff.reset()
        return why


class _Process:
    """The calls block, and are thread-safe. The constructor raises OSError. `idle`: the channels that no thread uses."""

    def __init__(self, setup: Setup, channels: int) -> None:
        self.has_served = self._is_stopped = False
        self.idle: deque[socket.socket] = deque()
        self._setup = setup
        timeout = struct.pack("ll", _ANSWER_S, 0)
        with contextlib.ExitStack() as theirs, contextlib.ExitStack() as ours:
            self._control, control = socket.socketpair()
            ours.enter_context(self._control)
            descriptors = [theirs.enter_context(control).fileno()]
            for _ in range(channels):
                near, far = socket.socketpair()
                self.idle.append(ours.enter_context(near))
                descriptors.append(theirs.enter_context(far).fileno())
                # With Python's own timeout, a block would arrive in many calls, and each would need the interpreter lock.
                near.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeout)
                far.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, setup.block_bytes)
            self._child = subprocess.Popen(
                [*_COMMAND, *map(str, descriptors)],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=descriptors,
                env={name: value for name, value in os.environ.items() if name not in _WITHHELD},
                process_group=0,  # Ctrl-C is for the mount, which ends this process in order
            )
            ours.pop_all()
        self.pid = self._child.pid

    def start(self) -> bool:
        """Whether the process has become ready."""
        try:
            self._control.settimeout(_START_S)
            self._control.sendall(self._setup.encode())
            is_ready = self._control.recv(len(READY)) == READY
            self._control.settimeout(None)
        except OSError:
            return False
        return is_ready

    def await_end(self) -> None:
        with contextlib.suppress(OSError):
            self._control.recv(1)

    def ask(self, ref: BlockRef, key: bytes | None) -> _Answer | None:
        try:
            channel = self.idle.pop()  # the last one used, whose thread is warm
        except IndexError:
            return None
        try:
            channel.sendall(REQUEST.pack(*ref, key is not None, key or b""))
            source, fetched_bytes = ANSWER.unpack(_receive(channel, ANSWER.size))
            answer = None if source == Source.NONE else (Source(source), fetched_bytes, _receive(channel, ref.size))
        except OSError:
            channel.close()
            if not self._is_stopped:
                self._child.kill()
            return None
        self.has_served = True
        self.idle.append(channel)
        if self._is_stopped:
            self._close_idle()
        return answer

    def stop(self) -> str:
        """Returns how the process has ended. One that waits for a disk may outlive even SIGKILL."""
        self._is_stopped = True
        self._close_idle()
        with self._control, contextlib.suppress(subprocess.TimeoutExpired):
            self._control.shutdown(socket.SHUT_RDWR)
            code = self._child.wait(_END_S)
            return f"signal {-code}" if code < 0 else f"exit code {code}"
        self._child.kill()
        threading.Thread(target=self._child.wait, daemon=True).start()
        return "it did not end by itself"

    def _close_idle(self) -> None:
        with contextlib.suppress(IndexError):
            while True:
                self.idle.pop().close()


def _receive(channel: socket.socket, size: int) -> memoryview:
    """Raises OSError, also after the channel's timeout."""
    data, at = buffers.allocate(size), 0
    while at < size:
        if not (count := channel.recv_into(data[at:], size - at, socket.MSG_WAITALL)):
            raise ConnectionResetError
        at += count
    return data.toreadonly()
