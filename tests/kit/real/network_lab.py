"""A cluster in a network that a test owns: its nodes run on the hosts of a lab (jepsen/network.py), its mounts on the client.

The test stays in the machine's own network. It reaches the admin ports through *windows*: ports of 127.0.0.1 that are forwarded
to the lab's hub.
"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from types import TracebackType

from jepsen.network import CLIENT, Lab
from keelfs.admin.node.local_plan import LocalNode, LocalPlan
from keelfs.client.volume_url import parse_address
from keelfs.rpc.admin_client import AdminClient
from tests.kit.real.cluster import Cluster, Process
from tests.kit.real.tcp_proxy import Proxy

__all__ = ["CLIENT", "Lab", "NetworkCluster"]


class NetworkCluster(Cluster):
    """A cluster whose nodes run on the hosts of a lab, and whose mounts run on the lab's client."""

    def __init__(self, home: Path, lab: Lab, names: Iterable[str], options: Iterable[object] = ()) -> None:
        """Prepare a node on each of the lab's hosts in `names`."""
        self.lab = lab
        nodes = [LocalNode(name, *(f"{lab.address[name]}:{port}" for port in (7420, 7421, 7422))) for name in names]
        super().__init__(home, len(nodes), options, plan=LocalPlan(home, tuple(nodes)))
        self.client_network = lab.file(CLIENT)
        self._windows: dict[str, Proxy] = {}
        self._clients: dict[tuple[str, ...], AdminClient] = {}

    def process(self, node: LocalNode) -> Process:
        process = super().process(node)
        process.network = self.lab.file(node.name)
        return process

    def window(self, address: str) -> str:
        """Return a local address that is forwarded to `address` in the lab."""
        if address not in self._windows:
            target = parse_address(address)
            self._windows[address] = Proxy(target.port, target.host, self.lab.enter)
        return f"127.0.0.1:{self._windows[address].port}"

    def connect(self, addresses: str | Sequence[str]) -> AbstractContextManager[AdminClient]:
        """Return a cached admin client. Each new connection would cost this machine both sides of a TLS handshake."""
        targets = (addresses,) if isinstance(addresses, str) else tuple(addresses)
        if targets not in self._clients:
            self._clients[targets] = AdminClient(
                [self.window(address) for address in targets], timeout_s=5, tls=self.plan.client_tls
            )
        return contextlib.nullcontext(self._clients[targets])

    def heal(self) -> None:
        """Undo all faults: heal the network, resume or restart the nodes, and wait until the cluster is healthy."""
        self.lab.heal()
        for process in self.nodes.values():
            process.send_signal(signal.SIGCONT)
            if not process.runs:
                process.start()
        self.healthy()

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        self.lab.heal()
        super().__exit__(kind, value, trace)
        for client in self._clients.values():
            client.close()
        for window in self._windows.values():
            window.off()
