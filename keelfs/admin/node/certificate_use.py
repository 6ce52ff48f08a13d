"""Which CAs the nodes and sessions of a cluster use, and whose certificates expire soon, according to the nodes' status."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.admin.node.problems import Problem, ProblemKind
from keelfs.tls.certificate_expiry import ADVICE, URGENT_BEFORE_S, date, is_near

if TYPE_CHECKING:
    from collections.abc import Sequence

    from keelfs.protos import admin_pb2

#: For sessions that have not reached the present leader yet.
UNKNOWN: Final = "unknown"


class CaUse(NamedTuple):
    """The users of a CA: `nodes` and `sessions` have a certificate of it."""

    name: str
    trusted_by: list[str]
    nodes: list[str]
    sessions: int


def of_nodes(replies: Sequence[admin_pb2.StatusReply]) -> tuple[CaUse, ...]:
    """The nodes and sessions that use each CA. Empty without TLS."""
    nodes = sorted({one.name or "single": one for one in replies if one.ca}.items())
    sessions: Counter[str] = Counter()
    for _, one in nodes:
        for ca, count in (one.sessions_by_ca or Counter(session.ca for session in one.sessions)).items():
            sessions[ca or UNKNOWN] += count
    names = dict.fromkeys([*(ca for _, one in nodes for ca in (*one.cas_trusted, one.ca)), *sessions])
    return tuple(
        CaUse(ca, [n for n, one in nodes if ca in one.cas_trusted], [n for n, one in nodes if ca == one.ca], sessions[ca])
        for ca in names
    )


def urgent(replies: Sequence[admin_pb2.StatusReply]) -> tuple[Problem, ...]:
    """One for each node whose certificate expires within days."""
    return _of_nodes([one for one in replies if _is_urgent(one)])


def warnings(replies: Sequence[admin_pb2.StatusReply]) -> tuple[Problem, ...]:
    """The warnings about certificates that expire within months, but are not urgent."""
    return _of_nodes([one for one in replies if not _is_urgent(one)]) + _of_sessions(replies)


def _is_urgent(node: admin_pb2.StatusReply) -> bool:
    return is_near(node.certificate_expires_s, node.time_ns / 1e9, URGENT_BEFORE_S)


def _of_sessions(replies: Sequence[admin_pb2.StatusReply]) -> tuple[Problem, ...]:
    """One warning for all sessions whose certificate expires soon, if there are any."""
    soon = {session.session: session for one in replies for session in one.sessions if session.certificate_expiring}
    if not soon:
        return ()
    first = min(soon.values(), key=lambda session: session.certificate_expires_s)
    more = f". `keelfs status` at the leader lists {len(soon) - 1} more" if len(soon) > 1 else ""
    whose = f"{first.identity} (session {first.session})"
    return (
        Problem(
            ProblemKind.CERTIFICATE_EXPIRING, first.identity, _expiry_text(whose, first.certificate_expires_s), ADVICE + more
        ),
    )


def _of_nodes(replies: Sequence[admin_pb2.StatusReply]) -> tuple[Problem, ...]:
    soon = sorted({one.name or "single": one.certificate_expires_s for one in replies if one.certificate_expiring}.items())
    return tuple([Problem(ProblemKind.CERTIFICATE_EXPIRING, node, _expiry_text(node, end_s), ADVICE) for node, end_s in soon])


def _expiry_text(whose: str, expires_s: int) -> str:
    return f"the certificate of {whose} or its CA expires on {date(expires_s)}"
