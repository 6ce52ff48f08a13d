"""The metrics of servers and mounts. They are read at each scrape, so they cost nothing in between."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Generic, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

    from fuseclient.session.meta_client import MetaClient
    from metaserver.server import Server

Source = TypeVar("Source")


@dataclass(frozen=True, slots=True)
class Metric(Generic[Source]):
    """`read` returns None while there is no value."""

    name: str
    kind: str
    meaning: str
    read: Callable[[Source], float | None]


def _own_expiry(server: Server) -> int | None:
    standing = server.policy.trust.standing
    return standing.own.expires_s if standing is not None else None


def _earliest_expiry(server: Server) -> int | None:
    sessions = server.leader_state.streams.all_sessions() if server.leader_state is not None else ()
    return min((one.certificate.expires_s for one in sessions if one.certificate is not None), default=None)


_EXPIRY: Final = "keelfs_certificate_expiry_timestamp_seconds"
_EXPIRY_MEANING: Final = "When the certificate in use, or its CA, expires."

SERVER: Final[tuple[Metric[Server], ...]] = (
    Metric(_EXPIRY, "gauge", _EXPIRY_MEANING, _own_expiry),
    Metric(
        "keelfs_session_certificate_expiry_timestamp_seconds",
        "gauge",
        "The earliest expiry among the certificates of all sessions.",
        _earliest_expiry,
    ),
    Metric(
        "keelfs_access_refusals_total",
        "counter",
        "Requests that this node refused because no grant allows them.",
        lambda server: server.policy.refusals.total(),
    ),
)
MOUNT: Final[tuple[Metric[MetaClient], ...]] = (
    Metric(_EXPIRY, "gauge", _EXPIRY_MEANING, lambda meta: meta.certificate_expires_s or None),
)
