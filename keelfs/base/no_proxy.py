"""Supports CIDR ranges in NO_PROXY. urllib, botocore and httpx ignore them, and `requests` supports only IPv4 ranges."""

from __future__ import annotations

import contextlib
import ipaddress
import sys
from urllib.parse import urlsplit

#: Set by KeelFS's own programs. The libraries of a program that only imports the Python API are not patched.
is_own_program = False


def is_in_range(host: str) -> bool:
    """Return whether an address or range in NO_PROXY contains `host`, which may include a port.

    As in curl, host names are not resolved.
    """
    import urllib.request  # imported late, because it is slow and every command loads this module

    if host.startswith("[") or host.count(":") == 1:
        host = urlsplit(f"//{host}").hostname or ""
    for entry in urllib.request.getproxies().get("no", "").replace(",", " ").split():
        with contextlib.suppress(ValueError):  # the host or the entry is a name, not an address
            if ipaddress.ip_address(host) in ipaddress.ip_network(entry.replace("[", "").replace("]", ""), strict=False):
                return True
    return False


def bypasses_proxy(host: str) -> bool:
    """Whether NO_PROXY exempts a host in any way."""
    import urllib.request

    return bool(urllib.request.proxy_bypass(host)) or is_in_range(host)


def apply_to_libraries() -> None:
    """Patch the HTTP libraries that are already imported to use `bypasses_proxy`.

    The cloud SDKs create their own sessions to fetch credentials, for example from 169.254.169.254, and no setting covers all
    of those sessions.
    """
    for name in ("botocore.utils", "requests.utils"):
        if is_own_program and (module := sys.modules.get(name)) is not None:
            vars(module)["proxy_bypass"] = bypasses_proxy
