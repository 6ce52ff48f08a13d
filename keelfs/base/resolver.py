"""Finds the IP addresses of host names. A process has one `resolver`, so that all its parts share what it has learned.

- Only the first lookup of a name is awaited to its end. Later callers wait briefly for a new lookup, and then take the outcome
  of the last one. The new lookup goes on, so a changed address arrives however slow the name servers are.
- A lookup that fails leaves the last answer in place, without a time limit. An outdated address costs only an attempt.
- Callers look a name up before they start the deadline of a connection, as dialing.py does.
- A process must `prefetch` the names that it needs only after a failure. By then the name servers may be gone.
- Each lookup has a daemon thread of its own, because getaddrinfo(3) cannot be interrupted. In a pool it would hold up other
  work, and the exit of the process.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.addresses import LOCALHOST, canonical_host, ip_of, split_address
from keelfs.base.bounded import BoundedMap

#: How long a lookup may delay callers that have an earlier outcome. A name server that works needs a few milliseconds.
PATIENCE_S: Final = 0.1
NAMES_MAX: Final = 1024
ADDRESSES_MAX: Final = 32  # of one name
_LOOKUPS_MAX: Final = 256  # at a time


@dataclass(slots=True)
class _Lookup:
    began_s: float
    ended: threading.Event = field(default_factory=threading.Event)
    on_end: set[Callable[[], None]] = field(default_factory=set)


@dataclass(slots=True)
class _Name:
    ips: tuple[str, ...] = ()  # the last answer
    error: tuple[object, ...] = (socket.EAI_AGAIN, "too many names are being looked up")  # of the last lookup that failed
    was_asked: bool = False  # a lookup has ended in this process
    is_restored: bool = False  # `ips` is from an earlier process
    failed: tuple[str, ...] = ()  # the addresses whose last attempt has failed, the latest last
    lookup: _Lookup | None = None


class Resolver:
    """Thread-safe. Wherever a method takes a host, it may also be an IP address, which needs no lookup."""

    def __init__(self) -> None:
        self._names = BoundedMap[str, _Name](NAMES_MAX)
        self.drop_lookups()

    def drop_lookups(self) -> None:
        """Forget the lookups in progress. A forked child must, because it lacks their threads."""
        self._lock = threading.Lock()
        self._running = 0
        for name in self._names.values():
            name.lookup = None

    def resolve(self, host: str) -> tuple[str, ...]:
        """Return a host's addresses, in the order in which to try them. This call blocks. Raises socket.gaierror."""
        if ip := self._literal(host):
            return (ip,)
        name, lookup, wait_s = self._ask(host)
        if lookup is not None:
            lookup.ended.wait(wait_s)
        return _outcome(name)

    async def resolve_async(self, host: str, *, fresh: bool = False) -> tuple[str, ...]:
        """Like `resolve`. With `fresh`, the answer of an earlier process counts only after a lookup has failed."""
        if ip := self._literal(host):
            return (ip,)
        name, lookup, wait_s = self._ask(host)
        if lookup is not None:
            await self._wait(lookup, None if fresh and not name.was_asked else wait_s)
        return _outcome(name)

    def prefetch(self, hosts: Iterable[str]) -> None:
        """Begin to look hosts up, without waiting."""
        for host in hosts:
            if not self._literal(host):
                self._ask(host)

    def learn(self, hosts: Iterable[str]) -> None:
        """Look hosts up at the same time, and wait as `resolve` does. Failures are ignored."""
        asked = [self._ask(host) for host in hosts if not self._literal(host)]
        for _, lookup, wait_s in asked:
            if lookup is not None:
                lookup.ended.wait(None if wait_s is None else _patience_s(lookup))

    async def learn_async(self, hosts: Iterable[str]) -> None:
        """Like `learn`."""
        await asyncio.gather(*map(self.resolve_async, hosts), return_exceptions=True)

    def known(self, host: str) -> tuple[str, ...]:
        """Return a host's last answer, which may be empty. Looks nothing up."""
        if ip := self._literal(host):
            return (ip,)
        name = self._names.get(_key(host))
        return () if name is None else name.ips

    def note_attempt(self, host: str, ip: str, *, has_failed: bool) -> None:
        """Record how an attempt at one of a host's addresses has ended. Those that have failed are tried last."""
        with self._lock:
            if (name := self._names.get(_key(host))) is not None:
                others = [other for other in name.failed if other != ip and other in name.ips]
                name.failed = (*others, ip) if has_failed else tuple(others)

    def has_failed(self, host: str, ip: str) -> bool:
        """Whether the last attempt at this address of the host has failed."""
        name = self._names.get(_key(host))
        return name is not None and ip in name.failed

    def restore(self, answers: Mapping[str, Sequence[str]]) -> None:
        """Adopt the answers that an earlier process has saved, for the names that have none."""
        with self._lock:
            for host, ips in answers.items():
                name = self._names.get(_key(host)) or _Name()
                if not name.ips and not _is_denial(name.error) and (usable := _usable(ips)):
                    name.ips, name.is_restored = usable, True
                    self._names.put(_key(host), name)

    def _literal(self, host: str) -> str:
        return "" if ip_of(host) is None else canonical_host(host)

    def _ask(self, host: str) -> tuple[_Name, _Lookup | None, float | None]:
        """Start a lookup unless one is running. Return the name, its lookup, and how long to wait for that."""
        key = _key(host)
        with self._lock:
            name = self._names.get(key) or _Name()
            self._names.put(key, name)
            if name.lookup is None and self._running < _LOOKUPS_MAX:
                with contextlib.suppress(RuntimeError):  # the process has no threads left, or is exiting
                    threading.Thread(target=self._look_up, args=(key, name), name="lookup", daemon=True).start()
                    name.lookup = _Lookup(time.monotonic())
                    self._running += 1
            lookup = name.lookup
            return name, lookup, _patience_s(lookup) if lookup is not None and (name.ips or name.was_asked) else None

    def _look_up(self, host: str, name: _Name) -> None:
        ips: tuple[str, ...] = ()
        error: tuple[object, ...] = (socket.EAI_NONAME, "it is not a name with an address")
        try:
            ips = _usable([_ip_in(info[4]) for info in socket.getaddrinfo(host, None, 0, socket.SOCK_STREAM)])
        except OSError as failure:
            error = failure.args
        except ValueError:  # such as a label that is too long
            pass
        finally:
            with self._lock:
                # A saved answer may come from another network, with a copy of a disk. So it ends if the name does not exist.
                if ips or (name.is_restored and _is_denial(error)):
                    name.ips, name.is_restored = ips, False
                lookup, name.lookup, name.error, name.was_asked = name.lookup, None, error, True
                assert lookup is not None
                self._running -= 1
                lookup.ended.set()
                waiters = tuple(lookup.on_end)
            for wake in waiters:
                wake()

    async def _wait(self, lookup: _Lookup, limit_s: float | None) -> None:
        loop = asyncio.get_running_loop()
        ended = loop.create_future()

        def wake() -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(ended.set_result, None)

        with self._lock:
            if lookup.ended.is_set() or limit_s == 0:
                return
            lookup.on_end.add(wake)
        try:
            await asyncio.wait([ended], timeout=limit_s)
        finally:
            with self._lock:
                lookup.on_end.discard(wake)


def _key(host: str) -> str:
    # Connections to localhost need no TLS, so no spelling of it may get past /etc/hosts to a name server.
    return LOCALHOST if canonical_host(host) == LOCALHOST else host.lower()


def _is_denial(error: tuple[object, ...]) -> bool:
    return error[:1] == (socket.EAI_NONAME,)


def _patience_s(lookup: _Lookup) -> float:
    return max(lookup.began_s + PATIENCE_S - time.monotonic(), 0.0)


def _ip_in(socket_address: tuple[object, ...]) -> str:
    ip, _, *rest = socket_address
    return f"{ip}%{rest[1]}" if rest and rest[1] else str(ip)  # a link-local address needs its interface


def _usable(ips: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(canonical_host(ip) for ip in ips if ip_of(ip) is not None))[:ADDRESSES_MAX]


def _outcome(name: _Name) -> tuple[str, ...]:
    ips, failed = name.ips, name.failed
    if not ips:
        raise socket.gaierror(*name.error)
    return (*(ip for ip in ips if ip not in failed), *(ip for ip in failed if ip in ips))


resolver: Final = Resolver()
os.register_at_fork(after_in_child=resolver.drop_lookups)


def is_same_host(one: str, other: str) -> bool:
    """Whether two hosts are spellings of each other, or share an address by the last answers."""
    return canonical_host(one) == canonical_host(other) or not set(resolver.known(one)).isdisjoint(resolver.known(other))


def is_same_address(one: str, other: str) -> bool:
    """Like `is_same_host`, for host:port. Other text must be equal."""
    try:
        (host, port), (other_host, other_port) = split_address(one), split_address(other)
    except ValueError:
        return one == other
    return port == other_port and is_same_host(host, other_host)
