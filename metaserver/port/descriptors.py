"""Divides the process's file descriptors between the ports.

A node that runs out of descriptors cannot open the next log file, and stops. So RESERVED descriptors are withheld from the
ports. They are for the log, the state, the changelog, state images, child processes and connections to other nodes.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.metaserver.config import ServerConfig
from keelfs.metaserver.port.listener import PortLimits

_log = get_logger(__name__)

RESERVED: Final = 512
ENOUGH: Final = 4224  # the descriptors that SESSIONS_MIN sessions need
SESSIONS_MIN: Final = 1024
ADMIN_COST: Final = 3  # descriptors per connection to the admin port (admin_port.py)
_ADMIN: Final = PortLimits(settled=512, openings=128)
_REPLACED_MAX: Final = 256  # connections of replaced streams that are still closing


class DescriptorShares(NamedTuple):
    clients: PortLimits
    admin: PortLimits


def sessions(requested: int, limit: int) -> int:
    """Return how many of the `requested` sessions fit into `limit` descriptors, after the ports' other needs."""
    sessions_max = SESSIONS_MIN + max(limit - ENOUGH, 0)
    if requested > sessions_max:
        _log.warning("too few file descriptors for --max-sessions; raise LimitNOFILE", limit=limit, sessions=sessions_max)
    return min(requested, sessions_max)


def shares(config: ServerConfig, limit: int) -> DescriptorShares:
    """The limits of the ports for `limit` descriptors, scaled down in proportion when there are too few."""
    clients = PortLimits(settled=config.sessions_max + _REPLACED_MAX)
    needed = _connections_max(clients) + ADMIN_COST * _connections_max(_ADMIN)
    available = limit - min(RESERVED, limit // 2)
    if available >= needed:
        return DescriptorShares(clients, _ADMIN)
    _log.warning(
        "too few file descriptors: the ports accept fewer connections than configured; raise LimitNOFILE",
        limit=limit,
        wanted=needed + RESERVED,
    )
    return DescriptorShares(*(_scaled(limits, available / needed) for limits in (clients, _ADMIN)))


def _connections_max(limits: PortLimits) -> int:
    return limits.settled + limits.openings


def _scaled(limits: PortLimits, share: float) -> PortLimits:
    return replace(limits, settled=max(int(limits.settled * share), 1), openings=max(int(limits.openings * share), 1))
