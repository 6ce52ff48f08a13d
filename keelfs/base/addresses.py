"""Network addresses as text: how they are split, and when two spellings mean the same. Nothing here looks a name up."""

from __future__ import annotations

import contextlib
import ipaddress
import re
import socket
from functools import lru_cache
from typing import Final

LOCALHOST: Final = "localhost"
_SHORT_IPV4: Final = re.compile(r"[0-9][0-9a-fx.]*", re.ASCII | re.IGNORECASE)  # such as 127.1, see inet_aton(3)


def split_address(address: str) -> tuple[str, int]:
    """Split host:port or [host]:port. Raises ValueError."""
    host, colon, port = address.rpartition(":")
    if not colon or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise ValueError(f"{address[:64]!r} is not host:port")
    return host.removeprefix("[").removesuffix("]"), int(port)


def join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def hosts_of(*lists: str) -> list[str]:
    """Return the hosts in lists of host:port that are separated by commas. Anything else in them is skipped."""
    hosts = []
    for address in ",".join(lists).split(","):
        with contextlib.suppress(ValueError):
            hosts.append(split_address(address)[0])
    return [host for host in dict.fromkeys(hosts) if host]


@lru_cache(1024)
def ip_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return the IP address that a host spells, or None for a name. An IPv4-mapped address counts as its IPv4 address."""
    with contextlib.suppress(ValueError):
        ip = ipaddress.ip_address(host)
        return getattr(ip, "ipv4_mapped", None) or ip
    with contextlib.suppress(OSError):
        if _SHORT_IPV4.fullmatch(host):
            return ipaddress.IPv4Address(socket.inet_aton(host))
    return None


@lru_cache(1024)
def canonical_host(host: str) -> str:
    """Return the spelling by which hosts are compared. Do not look it up: a final dot turns off the search domains."""
    ip = ip_of(host)
    return host.lower().removesuffix(".") if ip is None else str(ip)


def canonical_address(address: str) -> str:
    """Return the spelling by which host:port is compared. Other text is returned as it is."""
    try:
        host, port = split_address(address)
    except ValueError:
        return address
    return join_address(canonical_host(host), port)


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach the host. No name but localhost counts, because what a name means may change."""
    ip = ip_of(host)
    return canonical_host(host) == LOCALHOST if ip is None else ip.is_loopback


def is_wildcard(host: str) -> bool:
    """Whether the host stands for all addresses of a machine, as 0.0.0.0 does."""
    ip = ip_of(host)
    return ip is not None and ip.is_unspecified
