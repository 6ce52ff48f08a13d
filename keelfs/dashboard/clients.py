"""The dashboard's connections to the cluster. Every call through them carries a visitor's login."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from keelfs.admin.node import all_groups
from keelfs.admin.node.cluster_view import DEADLINE_S
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.protos import admin_pb2
from keelfs.protos.visitor import ADDRESS_KEY, LOGIN_KEY
from keelfs.rpc.admin_client import AdminClient

_TIMEOUT_S: Final = 10.0
_GROUPS_S: Final = 5.0
_IDLE_MAX: Final = 4  # for each set of addresses


class Clients:
    """A thread-safe pool of admin clients. They are reused because a TLS handshake costs a node more than most calls."""

    def __init__(self, addresses: Sequence[str], tls: ClientTlsFiles | None, *, insecure: bool) -> None:
        self.addresses = tuple(addresses)
        self.tls: Final = tls
        self.groups: Sequence[admin_pb2.RaftGroup] = ()  # cached by `find_groups`; empty in a cluster with one Raft group
        self.is_stopping = False  # tells long calls to stop
        self._groups_until_s = 0.0
        self._insecure = insecure
        self._idle: dict[tuple[str, ...], list[AdminClient]] = {}
        self._lock = threading.Lock()

    def close(self) -> None:
        self.is_stopping = True

    def prefer_nodes(self, members: Sequence[str]) -> None:
        """Move these nodes to the front of the address list, so that the dashboard survives the loss of its initial nodes."""
        with self._lock:
            before, self.addresses = self.addresses, tuple(dict.fromkeys((*members, *self.addresses)))
            for client in self._idle.pop(before, ()) if before != self.addresses else ():
                client.close()

    def find_groups(self, connect: all_groups.Connect) -> Sequence[admin_pb2.RaftGroup]:
        """Return `groups`, and refresh them first if they are outdated."""
        is_old = time.monotonic() >= self._groups_until_s
        # Extend the cached list before refreshing it, so that only this caller waits if the first Raft group hangs.
        if is_old and self.groups:
            self._groups_until_s = time.monotonic() + _GROUPS_S
        if is_old and (groups := all_groups.find(self.addresses, connect, self.groups)) is not None:
            self.groups, self._groups_until_s = groups, time.monotonic() + _GROUPS_S
        return self.groups

    def _all_addresses(self) -> tuple[str, ...]:
        """Return the admin addresses of all Raft groups.

        A call may go to any of them, because every node knows the grants, and refers the call to the group that has the volume.
        """
        return tuple(dict.fromkeys((*self.addresses, *(address for group in self.groups for address in group.admin))))

    def unpooled(self) -> AdminClient:
        """Return a new client with the default timeouts, for actions and other long calls."""
        return AdminClient(self._all_addresses(), tls=self.tls, insecure=self._insecure)

    @contextlib.contextmanager
    def borrowed(self, nodes: Sequence[str]) -> Iterator[AdminClient]:
        """Borrow a pooled client for one address or several. If `nodes` is empty, the client may use any node."""
        is_single_node = isinstance(nodes, str) and bool(nodes)
        addresses = (str(nodes),) if is_single_node else tuple(nodes) or self._all_addresses()
        with self._lock:
            idle = self._idle.setdefault(addresses, [])
            client = idle.pop() if idle else None
        client = client or AdminClient(
            addresses, DEADLINE_S if is_single_node else _TIMEOUT_S, tls=self.tls, insecure=self._insecure, hurried=True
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
class VisitorAccess:
    """One visitor's access to the cluster."""

    clients: Clients
    name: str
    token: str = field(repr=False)
    address: str  # of the browser

    @contextlib.contextmanager
    def client(self, nodes: Sequence[str] = (), *, unpooled: bool = False) -> Iterator[AdminClient]:
        with contextlib.closing(self.clients.unpooled()) if unpooled else self.clients.borrowed(nodes) as client:
            client.metadata = ((ADDRESS_KEY, self.address), (LOGIN_KEY, self.token))
            yield client
