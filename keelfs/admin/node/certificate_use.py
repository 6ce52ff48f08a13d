"""Which CAs the nodes and sessions of a cluster use, and whose certificates expire soon, according to the nodes' status."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.admin.node.problems import Problem, ProblemKind
from keelfs.base import pods
from keelfs.tls.certificate_expiry import ADVICE, URGENT_BEFORE_S, date, is_near

if TYPE_CHECKING:
    from collections.abc import Sequence

    from keelfs.protos import admin_pb2

#: The CA name for sessions that have not connected to the current leader yet.
UNKNOWN: Final = "unknown"


class CaUse(NamedTuple):
    """The users of a CA: the nodes that trust it, and the `nodes` and `sessions` with a certificate that it signed."""

    name: str
    trusted_by: list[str]
    nodes: list[str]
    sessions: int


def of_nodes(replies: Sequence[admin_pb2.StatusReply]) -> tuple[CaUse, ...]:
    """Return the nodes and sessions that use each CA. Empty without TLS."""
    nodes = sorted({status.name or "single": status for status in replies if status.ca}.items())
    sessions: Counter[str] = Counter()
    for _, status in nodes:
        for ca, count in (status.sessions_by_ca or Counter(session.ca for session in status.sessions)).items():
            sessions[ca or UNKNOWN] += count
    names = dict.fromkeys([*(ca for _, status in nodes for ca in (*status.cas_trusted, status.ca)), *sessions])
    return tuple(
        CaUse(
            ca,
            [n for n, status in nodes if ca in status.cas_trusted],
            [n for n, status in nodes if ca == status.ca],
            sessions[ca],
        )
        for ca in names
    )


def urgent_problems(replies: Sequence[admin_pb2.StatusReply]) -> tuple[Problem, ...]:
    """Return a problem for each node whose certificate expires within days."""
    return _node_problems([status for status in replies if _is_urgent(status)])


def warnings(replies: Sequence[admin_pb2.StatusReply]) -> tuple[Problem, ...]:
    """Return warnings about certificates that expire within months, but are not urgent."""
    return _node_problems([status for status in replies if not _is_urgent(status)]) + _session_problems(replies)


def _advice(replies: Sequence[admin_pb2.StatusReply]) -> str:
    return pods.renew_certificate(ADVICE, any(status.evidence.in_pod for status in replies))


def _is_urgent(node: admin_pb2.StatusReply) -> bool:
    return is_near(node.certificate_expires_s, node.time_ns / 1e9, URGENT_BEFORE_S)


def _session_problems(replies: Sequence[admin_pb2.StatusReply]) -> tuple[Problem, ...]:
    """Return a single warning that covers all sessions whose certificates expire soon, if there are any."""
    expiring = {session.session: session for status in replies for session in status.sessions if session.certificate_expiring}
    if not expiring:
        return ()
    first = min(expiring.values(), key=lambda session: session.certificate_expires_s)
    more = f". `keelfs status` at the leader lists {len(expiring) - 1} more" if len(expiring) > 1 else ""
    owner = f"{first.identity} (session {first.session})"
    return (
        Problem(
            ProblemKind.CERTIFICATE_EXPIRING,
            first.identity,
            _expiry_text(owner, first.certificate_expires_s),
            _advice(replies) + more,
        ),
    )


def _node_problems(replies: Sequence[admin_pb2.StatusReply]) -> tuple[Problem, ...]:
    expiring = sorted(
        {status.name or "single": status.certificate_expires_s for status in replies if status.certificate_expiring}.items()
    )
    return tuple(
        [
            Problem(ProblemKind.CERTIFICATE_EXPIRING, node, _expiry_text(node, end_s), _advice(replies))
            for node, end_s in expiring
        ]
    )


def _expiry_text(owner: str, expires_s: int) -> str:
    return f"the certificate of {owner} or its CA expires on {date(expires_s)}"
