"""The lab: an isolated network in which every node and every client has its own network namespace.

A bridge in one more namespace, the hub, connects them. No traffic leaves these namespaces.

    keelnet-<pid>-<n>-hub          the bridge; 10.213.0.254. The harness calls the nodes from here
    keelnet-<pid>-<n>-n1 ..        one node each; 10.213.0.1 ..
    keelnet-<pid>-<n>-client ..    mounts; 10.213.0.100 ..

Partitions drop packets at the receiver, so the sender gets no error. The hub is never partitioned.

Each name contains its creator's process ID. A new lab removes the namespaces of dead creators, and kills the processes in them.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import random
import re
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, Self

from jepsen.errors import HarnessError
from jepsen.late_packets import QUEUE, LatePackets, open_queue

PREFIX: Final = "keelnet"
CLIENT: Final = "client"
_NET: Final = "10.213.0."
HUB_ADDRESSES: Final = (f"{_NET}254", f"{_NET}253")  # one for each name server
_CLIENT: Final = 100
_CLONE_NEWNET: Final = 0x40000000  # setns(2)
_NUMBERS: Final = itertools.count(1)
_COMMAND_S: Final = 60.0


class LabError(HarnessError):
    """A command in the lab failed. The message includes its error output."""


def run(*command: object) -> str:
    """Run a command and return its output. Raises LabError if it fails."""
    process = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False, timeout=_COMMAND_S)
    if process.returncode:
        raise LabError(f"{' '.join(map(str, command))}: {process.stderr}")
    return process.stdout


def _random_match(probability: float) -> list[str]:
    return ["-m", "statistic", "--mode", "random", "--probability", str(probability)]


def count_matched_packets(saved: str) -> int:
    """Count the packets that matched a rule other than ACCEPT, given the output of `iptables-save -c`."""
    return sum(int(count) for count, target in re.findall(r"^\[(\d+):.* -j (\w+)", saved, re.MULTILINE) if target != "ACCEPT")


def enter(namespace: int) -> None:
    """Move the calling thread into the network namespace with this file descriptor."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(namespace, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


def why_unavailable() -> str:
    """Return the reason why this machine cannot run a lab, or "" if it can."""
    missing = [command for command in ("ip", "iptables", "nsenter") if shutil.which(command) is None]
    if missing:
        return f"needs {', '.join(missing)} (.ci/setup dev installs them)"
    name = f"{PREFIX}-{os.getpid()}-probe"
    creation = subprocess.run(["ip", "netns", "add", name], capture_output=True, text=True, check=False)
    if creation.returncode:
        return f"needs network namespaces: {creation.stderr.strip()}"
    try:
        for command in (
            ["ip", "-n", name, "link", "add", "br0", "type", "bridge"],
            ["ip", "-n", name, "link", "add", "v0", "type", "veth", "peer", "name", "v1"],
            ["ip", "netns", "exec", name, "iptables", "-w", "-A", "INPUT", *_random_match(0.5), "-j", "DROP"],
        ):
            probe = subprocess.run(command, capture_output=True, text=True, check=False)
            if probe.returncode:
                return f"needs bridges, veth and iptables in a network namespace: {probe.stderr.strip()}"
    finally:
        subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)
    return ""


def sweep() -> None:
    """Remove the labs of processes that no longer exist."""
    for name, owner in _labs():
        if not os.path.exists(f"/proc/{owner}"):
            _remove(name)


def remove_owned_by(owner: int) -> None:
    """Remove the labs of the process `owner`, which is dead or about to exit."""
    for name, pid in _labs():
        if pid == owner:
            _remove(name)


def _labs() -> list[tuple[str, int]]:
    """Return (namespace, creator's process ID) for the namespaces of all labs."""
    names = (line.split()[0] for line in run("ip", "netns", "list").splitlines() if line)
    matches = (re.fullmatch(rf"{PREFIX}-(\d+)-.*", name) for name in names)
    return [(match[0], int(match[1])) for match in matches if match is not None]


def _remove(namespace: str) -> None:
    """Delete a namespace and kill its processes. This is safe, because only a lab starts processes there."""
    pids = subprocess.run(["ip", "netns", "pids", namespace], capture_output=True, text=True, check=False).stdout
    for pid in pids.split():
        if int(pid) != os.getpid():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
    subprocess.run(["ip", "netns", "del", namespace], check=False, capture_output=True)


class Lab:
    """A network of named hosts, each with its own namespace and address."""

    def __init__(self, nodes: Sequence[str], clients: Sequence[str] = (CLIENT,)) -> None:
        self._base = f"{PREFIX}-{os.getpid()}-{next(_NUMBERS)}-"
        self.address = {name: f"{_NET}{number}" for number, name in enumerate(nodes, 1)}
        self.address |= {name: f"{_NET}{number}" for number, name in enumerate(clients, _CLIENT)}
        self._late: LatePackets | None = None

    def namespace(self, host: str) -> str:
        return f"{self._base}{host}"

    def file(self, host: str) -> str:
        """Return the path of a host's network namespace."""
        return f"/run/netns/{self.namespace(host)}"

    def prefix(self, host: str) -> tuple[str, ...]:
        """Return the prefix that runs a command on `host`, which KeelFS takes for a machine of its own.

        Unlike `ip netns exec`, it leaves the command's mounts visible.
        """
        return ("nsenter", f"--net={self.file(host)}", "--", "env", f"KEELFS_MACHINE={host}")

    def enter(self) -> None:
        """Move the calling thread into the hub's network namespace."""
        with open(self.file("hub"), "rb") as file:
            enter(file.fileno())

    def __enter__(self) -> Self:
        sweep()
        try:
            self._make()
        except BaseException:
            self.remove()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.remove()

    def _make(self) -> None:
        hub = self.namespace("hub")
        run("ip", "netns", "add", hub)
        run("ip", "-n", hub, "link", "add", "br0", "type", "bridge", "forward_delay", 0)
        for address in HUB_ADDRESSES:
            run("ip", "-n", hub, "addr", "add", f"{address}/24", "dev", "br0")
        run("ip", "-n", hub, "link", "set", "lo", "up")
        run("ip", "-n", hub, "link", "set", "br0", "up")
        for host, address in self.address.items():
            namespace = self.namespace(host)
            run("ip", "netns", "add", namespace)
            run("ip", "link", "add", "eth0", "netns", namespace, "type", "veth", "peer", "name", host, "netns", hub)
            run("ip", "-n", hub, "link", "set", host, "master", "br0", "up")
            run("ip", "-n", namespace, "addr", "add", f"{address}/24", "dev", "eth0")
            run("ip", "-n", namespace, "link", "set", "eth0", "up")
            run("ip", "-n", namespace, "link", "set", "lo", "up")

    def remove(self) -> None:
        self._stop_delaying()
        for host in (*self.address, "hub"):
            _remove(self.namespace(host))

    # faults

    def sever(self, source: str, target: str) -> None:
        """Drop all packets from `source` to `target`, but not in the other direction."""
        self._filter(target, "-A", "INPUT", "-s", self.address[source], "-j", "DROP")

    def cut(self, host: str, others: Iterable[str]) -> None:
        """Partition `host` from `others`, in both directions."""
        for other in others:
            self.sever(host, other)
            self.sever(other, host)

    def uncut(self, host: str, others: Iterable[str]) -> None:
        """Undo one `cut`, and leave all other faults in place."""
        for other in others:
            for source, target in ((host, other), (other, host)):
                self._filter(target, "-D", "INPUT", "-s", self.address[source], "-j", "DROP")

    def lose(self, fraction: float) -> None:
        """Drop this fraction of all packets."""
        for host in self.address:
            self._filter(host, "-A", "INPUT", *_random_match(fraction), "-j", "DROP")

    def delay(self, longest_s: float, rng: random.Random) -> None:
        """Delay each TCP packet by a random time of up to `longest_s`."""
        self._stop_delaying()
        with ThreadPoolExecutor(1) as pool:  # a temporary thread, because `_queue` changes its thread's namespace
            queues = [pool.submit(self._queue, host).result() for host in self.address]
        self._late = LatePackets(queues, longest_s, rng)
        for host in self.address:
            self._filter(host, "-A", "INPUT", "-p", "tcp", "-j", "NFQUEUE", "--queue-num", QUEUE, "--queue-bypass")

    def _queue(self, host: str) -> socket.socket:
        with open(f"/run/netns/{self.namespace(host)}", "rb") as file:
            enter(file.fileno())
        return open_queue()

    def _stop_delaying(self) -> None:
        late, self._late = self._late, None
        if late is not None:
            late.end()

    def duplicate(self, fraction: float) -> None:
        """Duplicate this fraction of all packets."""
        for source in self.address:
            for target, address in self.address.items():
                if target != source:
                    rule = ("-A", "POSTROUTING", "-d", address, *_random_match(fraction), "-j", "TEE", "--gateway", address)
                    self._filter(source, "-t", "mangle", *rule)

    def caught(self) -> int:
        """Count the packets that were dropped, rejected, delayed or duplicated since the last `heal`."""
        return sum(count_matched_packets(run(*self.prefix(host), "iptables-save", "-c")) for host in self.address)

    def reset(self, host: str) -> None:
        """Reset each of the host's connections at its next packet, and reject new connections."""
        self._filter(host, "-I", "INPUT", "-p", "tcp", "--tcp-flags", "RST", "RST", "-j", "ACCEPT")
        self._filter(
            host, "-A", "OUTPUT", "-p", "tcp", "!", "-d", self.address[host], "-j", "REJECT", "--reject-with", "tcp-reset"
        )

    def abort(self, host: str) -> int:
        """Abort all of the host's connections, notifying their peers. Return their number."""
        return len(run(*self.prefix(host), "ss", "-K", "-H", "-t", "-n", "state", "established").splitlines())

    def heal(self) -> None:
        """Remove all network faults."""
        for host in self.address:
            self._filter(host, "-F")
            self._filter(host, "-t", "mangle", "-F")
        self._stop_delaying()  # last, because the rules keep queuing packets until they are removed

    def _filter(self, host: str, *arguments: object) -> None:
        run(*self.prefix(host), "iptables", "-w", *arguments)
