"""The configuration of a metadata server: one frozen value, validated before anything is opened."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from keelfs.base import addresses
from keelfs.base.exit_codes import ServerExitCode
from keelfs.base.process_ids import machine_number
from keelfs.metaserver.errors import MetaserverError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from keelfs.metaserver.buckets import Buckets
    from keelfs.tls.contexts import TlsFiles

#: SOCKETS is the subdirectory of the data directory that holds the admin port's Unix sockets. DASHBOARD_SOCKET is the name of
#: the dashboard's socket in it.
SOCKETS: Final = "admin"
DASHBOARD_SOCKET: Final = "dashboard"

LOG_SEGMENT_MIN: Final = 64 << 10


class ServerError(MetaserverError):
    """The server cannot start or continue. The message is one complete line for the operator: what, why, and what to do."""

    def __init__(self, message: str, exit_code: int = ServerExitCode.FAILURE) -> None:
        super().__init__(message)
        self.exit_code = exit_code


@dataclass(frozen=True, slots=True)
class ServerConfig:
    """A server's settings.

    `listen` serves clients, `admin` serves administrative calls, and `peer_listen` serves other nodes (None for a single node).
    All are host:port, and port 0 picks a free port. If an `advertise_*` address is set, it is published in place of the
    listening address.
    """

    data_dir: Path
    listen: str = "127.0.0.1:7420"
    admin: str = "127.0.0.1:7421"
    insecure: bool = False  # allow plaintext beyond this machine
    name: str = ""  # this node's name in its cluster; "" = the name recorded in the data directory
    group: int = 1  # the Raft group that this process serves
    peer_listen: str | None = None
    advertise_client: str = ""
    advertise_admin: str = ""
    advertise_peer: str = ""
    tls: TlsFiles | None = None  # the trusted CAs, this node's certificate and its key; None = plaintext
    session_ttl_s: float = 60.0
    sessions_max: int = 16384
    statistics: bool = True  # whether to time requests, read mount reports and keep the usage history
    in_flight_max: int = 8192  # unanswered changes per session
    watches_per_stream: int = 100_000
    delete_delay_s: float = 30.0
    mirror_retention_s: float = 24 * 3600.0  # how long deleted data is kept for a lagging mirror
    reserve_bytes: int = 64 << 20  # free space of the data directory below which only deletes are accepted
    stop_grace_s: float = 5.0
    transfer_s: float = 2.0  # timeout for the leadership transfer at shutdown
    wait_max_s: float = 10.0  # how long a request waits for a majority
    verify_interval_s: float = 6 * 3600.0  # how often the leader compares the states of all nodes; 0 = never
    log_segment_bytes: int = 64 << 20
    changelog_bytes: int = 1 << 30  # approximate size limit on disk; 0 disables the changelog
    changelog_keep_s: float = 7 * 86400.0  # maximum age of a record; 0 = only the size limit applies
    log_retain_bytes: int = 128 << 20  # how much of the checkpointed log is kept for lagging nodes
    rehearsal_interval_s: float = 86400.0  # how often a restore is rehearsed; 0 = never
    rehearsal_command: tuple[str, ...] = ()  # rehearses a restore of this Raft group; the admin address is appended
    copy_command: tuple[str, ...] = ()  # fills a mirror's own store while this node leads; the admin address is appended
    # Runs the dashboard, which serves browsers on the admin port. The admin address and a socket are appended.
    dashboard_command: tuple[str, ...] = ()
    # Returns the level and the worst problem of the mirror at this node's admin address, for its source. Blocks.
    judge: Callable[[ServerConfig, str], tuple[str, str]] | None = None
    buckets: Buckets | None = None  # for volumes with presigned URLs
    machine: int = field(default_factory=machine_number)

    def validate(self) -> None:
        """Reject a configuration that cannot work or is not safe. Raises ServerError."""
        listening = {"listen": self.listen, "admin": self.admin}
        if self.peer_listen is not None:
            listening["peer"] = self.peer_listen
        for name, address in listening.items():
            host, _ = split_address(name, address)
            if not self.insecure and self.tls is None and not addresses.is_loopback(host):
                raise ServerError(
                    f"--{name} {address} is reachable from other machines, and traffic is not encrypted: give the node "
                    "certificates (--tls-ca, --tls-cert, --tls-key), or listen on 127.0.0.1. --insecure is only for a cluster "
                    "in which no node has TLS, on a network that you trust",
                    ServerExitCode.CONFIG,
                )
        advertised = {"client": self.advertise_client, "admin": self.advertise_admin, "peer": self.advertise_peer}
        for name, address in advertised.items():
            if address and split_address(f"advertise-{name}", address)[1] == 0:
                raise ServerError(f"--advertise-{name} {address}: others need a port that is not 0", ServerExitCode.CONFIG)
        for name in ("session_ttl_s", "sessions_max", "in_flight_max", "wait_max_s"):
            if (value := getattr(self, name)) <= 0:
                raise ServerError(f"{name} must be greater than 0, not {value}", ServerExitCode.CONFIG)
        if min(self.delete_delay_s, self.reserve_bytes, self.verify_interval_s, self.log_retain_bytes) < 0:
            message = "delete_delay_s, reserve_bytes, verify_interval_s and log_retain_bytes must not be negative"
            raise ServerError(message, ServerExitCode.CONFIG)
        if min(self.changelog_bytes, self.changelog_keep_s, self.mirror_retention_s) < 0:
            message = "changelog_bytes, changelog_keep_s and mirror_retention_s must not be negative"
            raise ServerError(message, ServerExitCode.CONFIG)
        if self.log_segment_bytes < LOG_SEGMENT_MIN:
            raise ServerError(f"log_segment_bytes must be at least {LOG_SEGMENT_MIN}", ServerExitCode.CONFIG)


def split_address(name: str, address: str) -> tuple[str, int]:
    """Split host:port or [v6]:port into its parts."""
    with contextlib.suppress(ValueError):
        host, port = addresses.split_address(address)
        if host:
            return host, port
    raise ServerError(f"--{name} {address}: not an address; write host:port, as in 127.0.0.1:7420", ServerExitCode.CONFIG)
