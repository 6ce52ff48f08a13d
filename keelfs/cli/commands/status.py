"""`keelfs status`: the state of a server and its sessions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from google.protobuf.message import Message

from keelfs.admin.node import certificate_use
from keelfs.admin.node.cluster_view import backups_of
from keelfs.admin_client import asked
from keelfs.base.console import counted, emit_fields, emit_json, emit_table, say, show, size_text, time_text
from keelfs.cli.commands import quota
from keelfs.cli.commands.cluster.state import show_backups, show_cas
from keelfs.cli.commands.connection import AdminOption, JsonOption, ServerArgument
from keelfs.protos import admin_pb2
from keelfs.tls.certificate_expiry import date

SINGLE = "single"  # the role of a single server
_REFUSALS_SHOWN = 10
_SESSIONS_SHOWN = 100
_LEADING = (SINGLE, "leader")


def _fields(message: Message) -> dict[str, Any]:
    return {field.name: getattr(message, field.name) for field in message.DESCRIPTOR.fields}


def describe(reply: admin_pb2.StatusReply) -> dict[str, Any]:
    """A server as JSON (schema in docs/reference/json.md): the reply's own fields, numbers as numbers."""
    facts = _fields(reply)
    del facts["sessions_by_ca"]
    facts["refusals"] = dict(reply.refusals)
    facts["mirrors_lapsed"] = list(reply.mirrors_lapsed)
    facts["stores_lost"] = list(reply.stores_lost)
    facts["cas_trusted"] = list(reply.cas_trusted)
    facts["soft_exceeded"] = [quota.describe(one) for one in reply.soft_exceeded]
    for name in ("sessions", "quarantines", "backups", "set_aside"):
        facts[name] = [_fields(one) for one in getattr(reply, name)]
    facts["stalls"] = [_fields(one.stall) | {"age_s": one.age_s} for one in reply.stalls]
    return facts


def _leases_text(reply: admin_pb2.StatusReply) -> str:
    held = f"{counted(reply.directories_leased, 'directory', 'directories')} held exclusively; {reply.leases_recalled} recalled"
    held = f"{counted(reply.inodes_shared, 'inode', 'inodes')} shared; {held}"
    if not reply.leases_recalled:
        return held
    return f"{held}, the slowest in {reply.slowest_recall_ms} ms from {reply.slowest_recall_client}"


def _certificate_text(one: admin_pb2.StatusReply | admin_pb2.SessionStatus) -> str:
    return f"{'expires soon, on' if one.certificate_expiring else 'valid until'} {date(one.certificate_expires_s)} ({one.ca})"


def _show_certificates(reply: admin_pb2.StatusReply) -> None:
    """The CAs, and the sessions whose certificate expires soon or is of another CA than the node's."""
    show_cas(certificate_use.of_nodes([reply]))
    notable = [one for one in reply.sessions if one.certificate_expiring or one.ca not in ("", reply.ca)]
    if notable:
        rows = ((s.session, s.identity, _certificate_text(s)) for s in notable[:_SESSIONS_SHOWN])
        emit_table("", ("session", "identity", "certificate"), rows)
        _tell_rest(len(notable))


def _tell_rest(sessions: int) -> None:
    if sessions > _SESSIONS_SHOWN:
        show(f"and {counted(sessions - _SESSIONS_SHOWN, 'more session', 'more sessions')}; --json lists all")


def _show_damage(reply: admin_pb2.StatusReply) -> None:
    if not reply.quarantines:
        return
    rows = [(one.volume, time_text(one.since_ns), one.reason) for one in reply.quarantines]
    emit_table("", ("damaged and read-only", "since", "what failed"), rows)
    say("repair it with: keelfs fsck URL --repair")


def status(server: ServerArgument = "", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """Show the role, log, state and sessions of a server."""
    with asked(server, admin_at) as client:
        reply = client.status()
        members = client.members().members if reply.role != SINGLE and not as_json else ()
    if as_json:
        emit_json(describe(reply))
        return
    emit_fields(
        (
            ("version", reply.version),
            ("cluster", reply.cluster_id),
            ("node", reply.node_id),
            *((("name", reply.name),) if members else ()),
            ("role", f"{reply.role} (term {reply.term})"),
            *((("leader", reply.leader or "none"),) if members else ()),
            ("state", f"read-only: {reply.read_only_reason}" if reply.read_only else "writable"),
            *(("store taken over", why) for why in reply.stores_lost),
            *((("certificate", _certificate_text(reply)),) if reply.ca else ()),
            ("up", f"{reply.uptime_ms / 1000:.0f} s"),
            ("log index", f"{reply.index_applied} applied, {reply.index_checkpointed} checkpointed"),
            ("log", size_text(reply.wal_bytes)),
            ("metadata", size_text(reply.store_bytes)),
            ("memory", size_text(reply.rss_bytes)),
            ("inodes", reply.inodes),
            ("orphans", reply.orphans),
            ("slices to delete", reply.slices_doomed),
            *((("leases", _leases_text(reply)),) if reply.role in _LEADING else ()),
            *((("mirrors late", f"{len(reply.mirrors_lapsed)}; see: keelfs mirror list"),) if reply.mirrors_lapsed else ()),
        )
    )
    if members:
        emit_table(
            "",
            ("member", "vote", "connected", "clients", "admin"),
            ((m.name, "voter" if m.voter else "learner", "yes" if m.reachable else "no", m.client, m.admin) for m in members),
        )
    _show_damage(reply)
    _show_certificates(reply)
    show_backups(backups_of(reply))
    if reply.soft_exceeded:
        emit_table(
            "",
            ("above a soft limit", "volume", "used", "soft", "inodes", "soft", "grace"),
            (
                (
                    quota.name_of(one),
                    one.volume,
                    size_text(one.bytes_used),
                    size_text(one.limits.soft_bytes) if one.limits.soft_bytes else "-",
                    one.files + one.dirs,
                    one.limits.soft_inodes or "-",
                    quota.grace_text(one),
                )
                for one in reply.soft_exceeded
            ),
        )
    if reply.set_aside:
        emit_table("", ("set aside", "as", "by"), ((one.path, one.place, one.client) for one in reply.set_aside))
    if reply.refusals:
        emit_table("", ("denied most often", "refusals"), Counter(dict(reply.refusals)).most_common(_REFUSALS_SHOWN))
    groups = Counter((s.cache_group, s.volume, s.cache_group_members) for s in reply.sessions if s.cache_group)
    if groups:  # different grants can make several groups of one name
        rows = [group for group, sessions in sorted(groups.items()) for _ in range(-(-sessions // group[2]))]
        emit_table("", ("cache group", "volume", "members"), rows[:_SESSIONS_SHOWN])
    show_sessions(reply.sessions)


def show_sessions(sessions: Sequence[admin_pb2.SessionStatus]) -> None:
    """The server has authenticated `identity`; `client` is how the mount describes itself."""
    if sessions:
        emit_table(
            "",
            ("session", "volume", "identity", "client", "connected", "silent", "open files"),
            (
                (
                    s.session,
                    s.volume,
                    s.identity or "-",
                    s.client,
                    "yes" if s.connected else "no",
                    f"{s.silent_ms} ms",
                    s.open_files,
                )
                for s in sessions[:_SESSIONS_SHOWN]
            ),
        )
        _tell_rest(len(sessions))
