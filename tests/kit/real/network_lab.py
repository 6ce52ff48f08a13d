"""A cluster in a network that a test owns: its nodes run on the hosts of a lab (jepsen/network.py), its mounts on the client.

The test, in the machine's own network, reaches the admin ports through windows: ports of 127.0.0.1 that lead into the hub.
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
from keelfs.admin_client import AdminClient
from keelfs.client.volume_url import parse_address
from tests.kit.real.cluster import Cluster, Process
from tests.kit.real.tcp_proxy import Proxy

__all__ = ["CLIENT", "Lab", "NetworkCluster"]


class NetworkCluster(Cluster):
    """Its nodes run on the hosts of a lab, its mounts on the lab's client. The test reaches the admin ports through windows."""

    def __init__(self, home: Path, lab: Lab, names: Iterable[str], options: Iterable[object] = ()) -> None:
        """`names`: of the hosts that are its nodes."""
        self.lab = lab
        nodes = [LocalNode(name, *(f"{lab.address[name]}:{port}" for port in (7420, 7421, 7422))) for name in names]
        super().__init__(home, len(nodes), options, plan=LocalPlan(home, tuple(nodes)))
        self.client_network = lab.file(CLIENT)
        self._windows: dict[str, Proxy] = {}
        self._clients: dict[tuple[str, ...], AdminClient] = {}

    def process(self, node: LocalNode) -> Process:
        made = super().process(node)
        made.network = self.lab.file(node.name)
        return made

    def window(self, address: str) -> str:
        """Where this process reaches an address of the lab."""
        if address not in self._windows:
            target = parse_address(address)
            self._windows[address] = Proxy(target.port, target.host, self.lab.enter)
        return f"127.0.0.1:{self._windows[address].port}"

    def connect(self, addresses: str | Sequence[str]) -> AbstractContextManager[AdminClient]:
        """One connection for all calls: each is a TLS handshake on two machines that are one."""
        asked = (addresses,) if isinstance(addresses, str) else tuple(addresses)
        if asked not in self._clients:
            self._clients[asked] = AdminClient([self.window(one) for one in asked], timeout_s=5, tls=self.plan.client_tls)
        return contextlib.nullcontext(self._clients[asked])

    def mend(self) -> None:
        """Whatever a test has done: everything works again."""
        self.lab.heal()
        for process in self.nodes.values():
            process.tell(signal.SIGCONT)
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
