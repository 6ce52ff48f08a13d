"""A network of our own: every node of a cluster, and every client, in a network namespace of its own, joined by a bridge in
one more. The addresses exist in these namespaces only; nothing of this reaches another network.

    keelnet-<pid>-<n>-hub          the bridge; 10.213.0.254. From here the nodes are looked at
    keelnet-<pid>-<n>-n1 ..        a node each; 10.213.0.1 ..
    keelnet-<pid>-<n>-client ..    mounts; 10.213.0.100 ..

Faults are made where a packet arrives: what is cut vanishes on the way, and no sender is told. The hub is never cut off.

The names say which process made them. A lab that begins removes what dead processes have left, with whatever still runs there.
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
_HUB: Final = 254
_CLIENT: Final = 100
_CLONE_NEWNET: Final = 0x40000000  # setns(2)
_NUMBERS: Final = itertools.count(1)
_COMMAND_S: Final = 60.0


class LabError(HarnessError):
    """A command that makes or breaks networks failed; with what it said."""


def run(*words: object) -> str:
    """A command that must succeed; what it said."""
    done = subprocess.run([str(word) for word in words], capture_output=True, text=True, check=False, timeout=_COMMAND_S)
    if done.returncode:
        raise LabError(f"{' '.join(map(str, words))}: {done.stderr}")
    return done.stdout


def _chance(share: float) -> list[str]:
    return ["-m", "statistic", "--mode", "random", "--probability", str(share)]


def caught(saved: str) -> int:
    """How many packets the rules have caught, by what `iptables-save -c` prints; the rules that let pass do not count."""
    return sum(int(count) for count, target in re.findall(r"^\[(\d+):.* -j (\w+)", saved, re.MULTILINE) if target != "ACCEPT")


def enter(namespace: int) -> None:
    """The calling thread's sockets are of the network that this descriptor means, from now on."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(namespace, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


def why_not() -> str:
    """Why there can be no lab here; "" when there can."""
    missing = [command for command in ("ip", "iptables", "nsenter") if shutil.which(command) is None]
    if missing:
        return f"needs {', '.join(missing)} (.ci/setup dev installs them)"
    name = f"{PREFIX}-{os.getpid()}-probe"
    made = subprocess.run(["ip", "netns", "add", name], capture_output=True, text=True, check=False)
    if made.returncode:
        return f"needs network namespaces: {made.stderr.strip()}"
    try:
        for trial in (
            ["ip", "-n", name, "link", "add", "br0", "type", "bridge"],
            ["ip", "-n", name, "link", "add", "v0", "type", "veth", "peer", "name", "v1"],
            ["ip", "netns", "exec", name, "iptables", "-w", "-A", "INPUT", *_chance(0.5), "-j", "DROP"],
        ):
            tried = subprocess.run(trial, capture_output=True, text=True, check=False)
            if tried.returncode:
                return f"needs bridges, veth and iptables in a network namespace: {tried.stderr.strip()}"
    finally:
        subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)
    return ""


def sweep() -> None:
    """Remove the labs of processes that are no more."""
    for name, owner in _labs():
        if not os.path.exists(f"/proc/{owner}"):
            _remove(name)


def remove_of(owner: int) -> None:
    """The labs of one process, which is dead or about to end."""
    for name, pid in _labs():
        if pid == owner:
            _remove(name)


def _labs() -> list[tuple[str, int]]:
    """Every namespace of a lab, and whose it is."""
    names = (line.split()[0] for line in run("ip", "netns", "list").splitlines() if line)
    found = (re.fullmatch(rf"{PREFIX}-(\d+)-.*", name) for name in names)
    return [(match[0], int(match[1])) for match in found if match is not None]


def _remove(namespace: str) -> None:
    """A namespace, and whatever runs in it: only a lab starts anything there."""
    pids = subprocess.run(["ip", "netns", "pids", namespace], capture_output=True, text=True, check=False).stdout
    for pid in pids.split():
        if int(pid) != os.getpid():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
    subprocess.run(["ip", "netns", "del", namespace], check=False, capture_output=True)


class Lab:
    """Hosts by their names, with one address each."""

    def __init__(self, nodes: Sequence[str], clients: Sequence[str] = (CLIENT,)) -> None:
        self._base = f"{PREFIX}-{os.getpid()}-{next(_NUMBERS)}-"
        self.address = {name: f"{_NET}{number}" for number, name in enumerate(nodes, 1)}
        self.address |= {name: f"{_NET}{number}" for number, name in enumerate(clients, _CLIENT)}
        self._late: LatePackets | None = None

    def namespace(self, host: str) -> str:
        return f"{self._base}{host}"

    def file(self, host: str) -> str:
        """Of its network namespace."""
        return f"/run/netns/{self.namespace(host)}"

    def prefix(self, host: str) -> tuple[str, ...]:
        """In front of a command that is to run there. (`ip netns exec` would hide its mounts from everybody else.)"""
        return ("nsenter", f"--net={self.file(host)}", "--")

    def enter(self) -> None:
        """The calling thread's sockets are the hub's from now on."""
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
        run("ip", "-n", hub, "addr", "add", f"{_NET}{_HUB}/24", "dev", "br0")
        run("ip", "-n", hub, "link", "set", "br0", "up")
        for host, address in self.address.items():
            own = self.namespace(host)
            run("ip", "netns", "add", own)
            run("ip", "link", "add", "eth0", "netns", own, "type", "veth", "peer", "name", host, "netns", hub)
            run("ip", "-n", hub, "link", "set", host, "master", "br0", "up")
            run("ip", "-n", own, "addr", "add", f"{address}/24", "dev", "eth0")
            run("ip", "-n", own, "link", "set", "eth0", "up")
            run("ip", "-n", own, "link", "set", "lo", "up")

    def remove(self) -> None:
        self._deliver()
        for host in (*self.address, "hub"):
            _remove(self.namespace(host))

    # faults

    def sever(self, source: str, target: str) -> None:
        """Nothing from `source` arrives at `target`; the other direction works."""
        self._filter(target, "-A", "INPUT", "-s", self.address[source], "-j", "DROP")

    def cut(self, one: str, others: Iterable[str]) -> None:
        """Nothing passes between `one` and any of the others."""
        for other in others:
            self.sever(one, other)
            self.sever(other, one)

    def uncut(self, one: str, others: Iterable[str]) -> None:
        """Undo one `cut`, and leave all other faults in place."""
        for other in others:
            for source, target in ((one, other), (other, one)):
                self._filter(target, "-D", "INPUT", "-s", self.address[source], "-j", "DROP")

    def lose(self, share: float) -> None:
        """This share of all packets of all hosts vanishes."""
        for host in self.address:
            self._filter(host, "-A", "INPUT", *_chance(share), "-j", "DROP")

    def delay(self, longest_s: float, rng: random.Random) -> None:
        """Every packet of TCP arrives later, by up to so much, each by another time."""
        self._deliver()
        with ThreadPoolExecutor(1) as elsewhere:  # whose thread ends in another network, and with this block
            queues = [elsewhere.submit(self._queue, host).result() for host in self.address]
        self._late = LatePackets(queues, longest_s, rng)
        for host in self.address:
            self._filter(host, "-A", "INPUT", "-p", "tcp", "-j", "NFQUEUE", "--queue-num", QUEUE, "--queue-bypass")

    def _queue(self, host: str) -> socket.socket:
        with open(f"/run/netns/{self.namespace(host)}", "rb") as file:
            enter(file.fileno())
        return open_queue()

    def _deliver(self) -> None:
        late, self._late = self._late, None
        if late is not None:
            late.end()

    def duplicate(self, share: float) -> None:
        """This share of all packets arrives twice."""
        for source in self.address:
            for target, address in self.address.items():
                if target != source:
                    rule = ("-A", "POSTROUTING", "-d", address, *_chance(share), "-j", "TEE", "--gateway", address)
                    self._filter(source, "-t", "mangle", *rule)

    def caught(self) -> int:
        """How many packets were dropped, refused, held back or doubled since the last `heal`."""
        return sum(caught(run(*self.prefix(host), "iptables-save", "-c")) for host in self.address)

    def reset(self, host: str) -> None:
        """Every connection of this host breaks with its next packet, and no new one is made."""
        self._filter(host, "-I", "INPUT", "-p", "tcp", "--tcp-flags", "RST", "RST", "-j", "ACCEPT")
        self._filter(
            host, "-A", "OUTPUT", "-p", "tcp", "!", "-d", self.address[host], "-j", "REJECT", "--reject-with", "tcp-reset"
        )

    def abort(self, host: str) -> int:
        """End every connection of this host; the other ends are told. How many there were."""
        return len(run(*self.prefix(host), "ss", "-K", "-H", "-t", "-n", "state", "established").splitlines())

    def heal(self) -> None:
        """Everything arrives again."""
        for host in self.address:
            self._filter(host, "-F")
            self._filter(host, "-t", "mangle", "-F")
        self._deliver()  # last: what the rules hand over before they are gone has to be let go

    def _filter(self, host: str, *words: object) -> None:
        run(*self.prefix(host), "iptables", "-w", *words)
