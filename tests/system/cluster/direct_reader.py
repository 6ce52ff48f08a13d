"""A client that talks to one node only, and checks that it sees everything acknowledged to a SteadyWriter.

Every answer must show everything that was acknowledged before the question was asked; a node that cannot know must not answer.
"""

from __future__ import annotations

import asyncio
import errno
import threading
import time
from types import TracebackType
from typing import Self

from keelfs.client.session.tls import ClientTlsFiles
from keelfs.protocol.client_stream import Disconnected
from tests.kit.servers.stream_peer import Peer, ino_of
from tests.kit.waiting import DEADLINE_S, let_pass_async, until, wait_for
from tests.system.cluster.steady_writer import SteadyWriter


class DirectReader:
    """`answers`: how many there were; `stale`: files that were acknowledged and not shown; `refusals`: the reasons of the node,
    with the time."""

    def __init__(self, address: str, tls: ClientTlsFiles, volume: str, writer: SteadyWriter) -> None:
        self.answers = 0
        self.stale: list[int] = []
        self.refusals: list[tuple[float, str]] = []
        self._address = address
        self._tls = tls.context()
        self._volume = volume
        self._writer = writer
        self._stop = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._work()), daemon=True)

    async def _work(self) -> None:
        while not self._stop.is_set():
            peer = Peer(self._address, self._tls.current())
            try:
                await self._read(await peer.attach(self._volume))
            except Disconnected as ended:
                self.refusals.append((time.monotonic(), ended.end.reason if ended.end is not None else str(ended)))
            finally:
                await peer.close()
            await let_pass_async(0.05, "between connections")

    async def _read(self, peer: Peer) -> None:
        folder = ino_of(await peer.lookup(self._writer.folder.name.encode()))
        while not self._stop.is_set():
            done = await until(lambda: self._writer.done, "the first file")
            answer = await peer.lookup(b"f%d" % (done - 1), folder)
            self.answers += 1
            if answer.errno:
                assert answer.errno == errno.ENOENT, answer
                self.stale.append(done - 1)
            await let_pass_async(0.002, "still several reads for each file")

    def more(self, count: int) -> None:
        """Wait for so many more answers."""
        wanted = self.answers + count
        wait_for(lambda: self.answers >= wanted, f"{count} more answers")

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        self._stop.set()
        self._thread.join(DEADLINE_S)
        if kind is None:
            assert not self._thread.is_alive(), "the reader hangs"
            assert not self.stale, f"acknowledged, and not shown by a node that answered: {self.stale[:10]}"
