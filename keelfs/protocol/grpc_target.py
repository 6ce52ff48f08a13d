"""Points a gRPC channel at the addresses that `resolver` has found, so that gRPC looks nothing up within a call's deadline."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import quote

from keelfs.base.addresses import canonical_address, join_address, split_address


def grpc_target(address: str, ips: Sequence[str]) -> tuple[str, tuple[str, str]]:
    """Return the target for a node's host:port, and the option by which TLS verifies that host instead of an IP address.

    The channel uses the first of the `ips` that completes a handshake.
    """
    _, port = split_address(address)
    scheme = "ipv4"
    if any(":" in ip for ip in ips):  # a target has only one family
        scheme, ips = "ipv6", [quote(ip, safe=":") if ":" in ip else f"::ffff:{ip}" for ip in ips]
    return f"{scheme}:{','.join(join_address(ip, port) for ip in ips)}", ("grpc.default_authority", canonical_address(address))
