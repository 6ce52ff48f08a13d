"""The dashboard's connections to the cluster. Every call through them carries a visitor's login."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from keelfs.admin.node.cluster_view import DEADLINE_S
from keelfs.admin_client import AdminClient
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.protos.visitor import ADDRESS_KEY, LOGIN_KEY

_TIMEOUT_S: Final = 10.0
_IDLE_MAX: Final = 4  # for each set of addresses


class Clients:
    """A pool, because a TLS handshake costs a node more than most calls. Any thread may use it."""

    def __init__(self, addresses: Sequence[str], tls: ClientTlsFiles | None, *, insecure: bool) -> None:
        self.addresses = tuple(addresses)
        self.tls: Final = tls
        self._insecure = insecure
        self._idle: dict[tuple[str, ...], list[AdminClient]] = {}
        self._lock = threading.Lock()

    def learn(self, members: Sequence[str]) -> None:
        """Ask these nodes first, in this order. So the dashboard outlives the nodes that it was started with."""
        with self._lock:
            before, self.addresses = self.addresses, tuple(dict.fromkeys((*members, *self.addresses)))
            for client in self._idle.pop(before, ()) if before != self.addresses else ():
                client.close()

    def patient(self) -> AdminClient:
        """A new client, for an action."""
        return AdminClient(self.addresses, tls=self.tls, insecure=self._insecure)

    @contextlib.contextmanager
    def borrowed(self, node: str) -> Iterator[AdminClient]:
        """A client of one node; "" = of the cluster."""
        addresses = (node,) if node else self.addresses
        with self._lock:
            idle = self._idle.setdefault(addresses, [])
            client = idle.pop() if idle else None
        client = client or AdminClient(
            addresses, DEADLINE_S if node else _TIMEOUT_S, tls=self.tls, insecure=self._insecure, hurried=True
        )
        try:
            yield client
        finally:
            with self._lock:
                if self._idle.get(addresses) is idle and len(idle) < _IDLE_MAX:
                    idle.append(client)
                else:
                    client.close()


@dataclass(frozen=True, slots=True)
class Line:
    """The cluster, as one visitor reaches it."""

    clients: Clients
    name: str
    token: str = field(repr=False)
    address: str  # of the browser

    @contextlib.contextmanager
    def client(self, node: str = "", *, patient: bool = False) -> Iterator[AdminClient]:
        with contextlib.closing(self.clients.patient()) if patient else self.clients.borrowed(node) as client:
            client.metadata = ((ADDRESS_KEY, self.address), (LOGIN_KEY, self.token))
            yield client
