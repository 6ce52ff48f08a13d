"""A TCP proxy that a test can cut, between a mount and its server or object store."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Self

from tests.kit.stores.object_servers import free_port


class Proxy:
    """Forwards TCP connections to a port, by default on this machine, until it is switched off.

    While `muted` is set, the target still receives data, but its replies are dropped. That corrupts the streams, so the
    connections must be cut afterwards.
    """

    def __init__(self, target: int, host: str = "127.0.0.1", enter: Callable[[], None] = lambda: None) -> None:
        """Start the proxy. `enter` runs on the thread that connects to the target, and may move it to another network
        namespace.
        """
        self._target = host, target
        self._enter = enter
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()
        self._serving: list[threading.Thread] = []
        self._accepting: tuple[socket.socket, threading.Thread] | None = None
        self.muted = False
        self.port = free_port()
        self.on()

    def on(self) -> None:
        """Start accepting connections."""
        listener = socket.socket()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("127.0.0.1", self.port))
        listener.listen(128)
        self._accepting = listener, threading.Thread(target=self._accept, args=(listener,), daemon=True)
        self._accepting[1].start()

    def off(self) -> None:
        """Refuse connections, and cut those that exist."""
        accepting, self._accepting = self._accepting, None
        if accepting is not None:
            _cut(accepting[0])
            accepting[1].join()
        with self._lock:
            for sock in self._open:
                _cut(sock)
        for thread in self._serving:
            thread.join()
        self._serving.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        self.off()

    def _accept(self, listener: socket.socket) -> None:
        self._enter()
        with listener:
            while True:
                try:
                    client, _ = listener.accept()
                except OSError:
                    return
                try:
                    server = socket.create_connection(self._target)
                except OSError:
                    client.close()
                    continue
                with self._lock:
                    self._open |= {client, server}
                thread = threading.Thread(target=self._serve, args=(client, server), daemon=True)
                self._serving.append(thread)
                thread.start()

    def _serve(self, client: socket.socket, server: socket.socket) -> None:
        back = threading.Thread(target=self._pump, args=(server, client, True), daemon=True)
        back.start()
        self._pump(client, server, False)
        back.join()
        with self._lock:
            self._open -= {client, server}
            client.close()
            server.close()

    def _pump(self, source: socket.socket, target: socket.socket, can_be_muted: bool) -> None:
        """Forward bytes until either end closes, and then shut down both."""
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 18):
                if not (can_be_muted and self.muted):
                    target.sendall(data)
        _cut(source)
        _cut(target)


def _cut(sock: socket.socket) -> None:
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)
