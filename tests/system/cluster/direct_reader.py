"""A client that talks to one node only, and checks that it sees everything acknowledged to a SteadyWriter.

Every reply must include all changes that were acknowledged before the request was sent. A node that cannot guarantee this must
not reply.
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
    """Keeps looking up the writer's newest file at one node, in a thread.

    `answers` counts the replies. `stale` has the numbers of acknowledged files that the node did not find. `refusals` has the
    time and the reason of each disconnection.
    """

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
            except Disconnected as error:
                self.refusals.append((time.monotonic(), error.end.reason if error.end is not None else str(error)))
            finally:
                await peer.close()
            await let_pass_async(0.05, "between connections")

    async def _read(self, peer: Peer) -> None:
        folder = ino_of(await peer.lookup(self._writer.folder.name.encode()))
        while not self._stop.is_set():
            file_count = await until(lambda: self._writer.done, "the first file")
            answer = await peer.lookup(b"f%d" % (file_count - 1), folder)
            self.answers += 1
            if answer.errno:
                assert answer.errno == errno.ENOENT, answer
                self.stale.append(file_count - 1)
            await let_pass_async(0.002, "still several reads for each file")

    def wait_for_progress(self, count: int) -> None:
        """Wait for `count` more replies."""
        goal = self.answers + count
        wait_for(lambda: self.answers >= goal, f"{count} more answers")

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        self._stop.set()
        self._thread.join(DEADLINE_S)
        if kind is None:
            assert not self._thread.is_alive(), "the reader hangs"
            assert not self.stale, f"acknowledged, and not shown by a node that answered: {self.stale[:10]}"
