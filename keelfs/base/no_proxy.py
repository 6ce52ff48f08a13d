"""Adds ranges of addresses to NO_PROXY. Python, botocore and httpx understand none, and requests only those of IPv4."""

from __future__ import annotations

import contextlib
import ipaddress
import sys
from urllib.parse import urlsplit

#: Set by KeelFS's own programs. A program that only imports the Python API keeps its libraries as they are.
is_own_program = False


def is_in_range(host: str) -> bool:
    """Whether NO_PROXY has an address or a range that contains a host, which may have a port. As in curl, names are not
    resolved."""
    import urllib.request  # here: it is slow to import, and every command imports this module

    if host.startswith("[") or host.count(":") == 1:
        host = urlsplit(f"//{host}").hostname or ""
    for entry in urllib.request.getproxies().get("no", "").replace(",", " ").split():
        with contextlib.suppress(ValueError):  # one of the two is a name
            if ipaddress.ip_address(host) in ipaddress.ip_network(entry.replace("[", "").replace("]", ""), strict=False):
                return True
    return False


def bypasses_proxy(host: str) -> bool:
    """Whether NO_PROXY exempts a host in any way."""
    import urllib.request

    return bool(urllib.request.proxy_bypass(host)) or is_in_range(host)


def apply_to_libraries() -> None:
    """Make those HTTP libraries that are imported by now use `bypasses_proxy`. The clouds' SDKs create their own sessions to
    fetch credentials, for example from 169.254.169.254, and have no setting that reaches all of them."""
    for name in ("botocore.utils", "requests.utils"):
        if is_own_program and (module := sys.modules.get(name)) is not None:
            vars(module)["proxy_bypass"] = bypasses_proxy
