"""`keelfs status`: the health of a cluster, its nodes, and the state and sessions of one server."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Annotated, Any

import typer

from keelfs.admin.node import all_groups, cluster_view
from keelfs.admin.node.certificate_use import CaUse
from keelfs.admin.node.cluster_view import ClusterView, NodeView
from keelfs.admin.node.health import HealthVerdict, judge, summary
from keelfs.admin.node.problems import Level, ProblemKind
from keelfs.admin.node.protection import VolumeProtection
from keelfs.admin_client import admin
from keelfs.base.console import emit_fields, emit_json, emit_table, fields_of, say, show
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.wording import counted, size_text, time_text
from keelfs.cli.commands import quota
from keelfs.cli.commands.shared_options import AdminOption, JsonOption, ServerArgument
from keelfs.config.target import server_admin_addresses
from keelfs.protos import admin_pb2
from keelfs.tls.certificate_expiry import date

_REFUSALS_SHOWN = 10
_SESSIONS_SHOWN = 100
_BACKUPS_SHOWN = 100
_NODE_COLUMNS = ("node", "role", "term", "applied", "lag", "connected", "clients", "version", "note")


def describe(view: ClusterView, verdict: HealthVerdict, reply: admin_pb2.StatusReply | None) -> dict[str, Any]:
    """The whole status as JSON (schema in docs/reference/json.md)."""
    server = describe_server(reply) if reply is not None else None
    return describe_health(view, verdict) | {"nodes": [asdict(node) for node in view.nodes], "server": server}


def describe_groups(view: ClusterView, verdict: HealthVerdict, replies: Mapping[int, admin_pb2.StatusReply]) -> dict[str, Any]:
    """The whole status of a cluster with several Raft groups as JSON."""
    groups = [{"group": one.group} | describe(one, judge(one), replies.get(one.group)) for one in view.groups]
    return describe(view, verdict, replies.get(view.group)) | {"groups": groups}


def describe_health(view: ClusterView, verdict: HealthVerdict) -> dict[str, Any]:
    """The health of a cluster as JSON (schema in docs/reference/json.md)."""
    groups = [{"group": one.group} | describe_health(one, judge(one)) for one in view.others and view.groups]
    return {
        "cluster_id": view.cluster_id,
        "health": verdict.level.value,
        "leader": view.leader,
        "term": view.term,
        "quorum": view.quorum,
        "may_lose": verdict.may_lose,
        "problems": [asdict(one) for one in verdict.problems],
        "warnings": [asdict(one) for one in verdict.warnings],
        "cas": [one._asdict() for one in view.cas],
        "backups": [asdict(one) for one in view.every_backup],
    } | ({"groups": groups} if groups else {})


def describe_server(reply: admin_pb2.StatusReply) -> dict[str, Any]:
    """A server as JSON (schema in docs/reference/json.md): the reply's own fields, numbers as numbers."""
    return fields_of(reply, "sessions_by_ca", "group", "catalog_behind_ms", "mirrors", "evidence") | {
        "soft_exceeded": [quota.describe(one) for one in reply.soft_exceeded],
        "backup": fields_of(reply.backup) if reply.HasField("backup") else None,
        "stalls": [fields_of(one.stall) | {"age_s": one.age_s} for one in reply.stalls],
    }


def _leases_text(reply: admin_pb2.StatusReply) -> str:
    held = f"{counted(reply.directories_leased, 'directory', 'directories')} held exclusively; {reply.leases_recalled} recalled"
    held = f"{counted(reply.inodes_shared, 'inode', 'inodes')} shared; {held}"
    if not reply.slowest_recall_client:  # no recall has ended yet
        return held
    return f"{held}, the slowest in {reply.slowest_recall_ms} ms from {reply.slowest_recall_client}"


def _certificate_text(one: admin_pb2.StatusReply | admin_pb2.SessionStatus) -> str:
    return f"{'expires soon, on' if one.certificate_expiring else 'valid until'} {date(one.certificate_expires_s)} ({one.ca})"


def _show_certificates(reply: admin_pb2.StatusReply) -> None:
    """Print the sessions whose certificate expires soon or is of another CA than the node's."""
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


def _show_overheads(overheads: Sequence[admin_pb2.Overhead]) -> None:
    """Print the volumes that store several times their live data."""
    rows = []
    for overhead in overheads:
        place = overhead.path.decode("utf-8", "backslashreplace") or f"inode {overhead.directory}"
        sizes = map(size_text, (overhead.live_bytes, overhead.trash_bytes, overhead.snapshot_bytes))
        rows.append(
            (overhead.volume, *sizes, f"{place} ({size_text(overhead.directory_bytes)})" if overhead.directory else "?")
        )
    if rows:
        emit_table("", ("stores several times its live data", "live", "trash", "snapshots and backups", "largely from"), rows)
        show("these are estimates; `keelfs usage --bucket` counts exactly")
        show("to keep less of a directory, use `chattr +d DIR` and `keelfs quota set DIR --trash-bytes SIZE`")


def status(
    server: ServerArgument = "",
    check: Annotated[
        bool,
        typer.Option(
            "--check",
            help="Show only the health. Exit code 0: healthy, 3: degraded or unknown, 11: down, or no leader answers.",
        ),
    ] = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Show the health of a server or cluster, its nodes and its mounts."""
    addresses = server_admin_addresses(server, admin_at)
    try:
        view = _look(addresses, server)
    except ClientError as error:
        if as_json and error.exit_code == ExitCode.UNAVAILABLE:  # refused credentials say nothing about the health
            health = describe_health(view := cluster_view.silence(addresses), judge(view))
            emit_json(health if check else health | {"nodes": [], "server": None})
        raise
    verdict = judge(view)
    if check:
        if as_json:
            emit_json(describe_health(view, verdict))
        else:
            _show_health(view, verdict)
        raise typer.Exit(verdict.exit_code)
    if view.others:
        replies = _ask_groups(view, server)
        if as_json:
            emit_json(describe_groups(view, verdict, replies))
        else:
            _show_groups(view, verdict, replies)
        return
    answering = {node.admin for node in view.nodes if node.answers}  # asking another one first could cost a long timeout
    leading = {node.admin for node in view.nodes if node.name == view.leader}  # only the leader knows the sessions
    with admin(sorted(addresses, key=lambda at: (at not in answering, at not in leading)), target=server) as client:
        reply = client.status()
    if as_json:
        emit_json(describe(view, verdict, reply))
        return
    _show_health(view, verdict)
    if reply.name:
        emit_table("", _NODE_COLUMNS, (_row(node, verdict) for node in view.nodes))
    _tell_format(view.nodes)
    _show_backups(view.every_backup)
    _show_cas(view.cas)
    show_server(reply)
    for node in view.nodes:
        if node.name == view.leader and reply.role != "leader":
            show(f"only the leader lists the mounts; see them with: keelfs status {node.client}")


def _look(addresses: Sequence[str], server: str) -> ClusterView:
    """Ask all nodes. A new leader needs a moment to read its backups and to hear from its mirrors, so wait for that."""
    until_s = time.monotonic() + cluster_view.DEADLINE_S
    while True:
        view = cluster_view.look_at_groups(addresses, lambda at: admin(at, cluster_view.DEADLINE_S, target=server))
        if time.monotonic() > until_s or all(problem.kind is not ProblemKind.UNCONFIRMED for problem in judge(view).problems):
            return view
        time.sleep(cluster_view.DEADLINE_S / 10)


def _ask_groups(view: ClusterView, server: str) -> dict[int, admin_pb2.StatusReply]:
    """The status of each Raft group, from its leader if it has one: only leaders know the sessions."""
    addresses = {one.group: one.leader_first for one in view.groups if one.nodes}

    def ask(number: int) -> admin_pb2.StatusReply:
        with admin(addresses[number], target=server) as client:
            return client.status()

    found = all_groups.ask(addresses, ask)
    for note in found.notes():
        say(note)
    return found.value


def _show_groups(view: ClusterView, verdict: HealthVerdict, replies: Mapping[int, admin_pb2.StatusReply]) -> None:
    _show_health(view, verdict)
    columns = ("group", "health", "leader", "voters", "mounts", "inodes", "metadata", "memory")
    emit_table("", columns, (_group_row(one, replies.get(one.group)) for one in view.groups))
    if any(one.name for one in replies.values()):
        emit_table(
            "", ("group", *_NODE_COLUMNS), ((one.group, *_row(node, judge(one))) for one in view.groups for node in one.nodes)
        )
    _tell_format([node for one in view.groups for node in one.nodes])
    _show_backups(view.every_backup)
    _show_cas(_cas_of(view.groups))
    joined = admin_pb2.StatusReply()
    for reply in replies.values():
        joined.MergeFrom(reply)  # it appends to the lists
    joined.refusals.update(sum((Counter(dict(one.refusals)) for one in replies.values()), Counter[str]()))
    emit_fields((*((("cluster", view.cluster_id),) if view.cluster_id else ()), *_troubles(joined)))
    _show_lists(joined)


def _group_row(view: ClusterView, reply: admin_pb2.StatusReply | None) -> tuple[object, ...]:
    health = view.group, judge(view).level.value, view.leader or "none"
    if reply is None:
        return *health, "", "", "", "", ""
    sizes = reply.inodes, size_text(reply.store_bytes), size_text(reply.rss_bytes)
    return (
        *health,
        f"{judge(view).working} of {len(view.voters)}",
        len(reply.sessions) if reply.role == "leader" else "",
        *sizes,
    )


def _cas_of(groups: Sequence[ClusterView]) -> list[CaUse]:
    """Merge the groups' uses of each CA. A node trusts a CA only if all its processes do."""
    found = []
    for name in dict.fromkeys(use.name for one in groups for use in one.cas):
        uses = [next((use for use in one.cas if use.name == name), CaUse(name, [], [], 0)) for one in groups]
        lacking = {
            node.name for one, use in zip(groups, uses, strict=True) for node in one.nodes if node.name not in use.trusted_by
        }
        trusting = {node for use in uses for node in use.trusted_by} - lacking
        using = {node for use in uses for node in use.nodes}
        found.append(CaUse(name, sorted(trusting), sorted(using), sum(use.sessions for use in uses)))
    return found


def _tell_format(nodes: Sequence[NodeView]) -> None:
    if nodes and all(node.format_newest > node.format for node in nodes):
        show("all nodes support a newer format; turn it on with: keelfs cluster finalize")


def _show_health(view: ClusterView, verdict: HealthVerdict) -> None:
    is_mirror = view.status_of(view.leader).evidence.mirror.is_mirror
    show(f"{verdict.level.value}: {_summary(view, verdict)}{'; this cluster is a mirror' if is_mirror else ''}")
    for problem in verdict.problems:
        show(f"- {problem}")
    for warning in verdict.warnings:
        show(f"- warning: {warning}")


def _summary(view: ClusterView, verdict: HealthVerdict) -> str:
    if view.others:
        reserve = f", {counted(verdict.may_lose, 'more voter', 'more voters')} may fail"
        return summary(view) + reserve * verdict.serves
    count = f"{verdict.working} of {len(view.voters)} voters work together"
    if not view.leader:
        return f"no leader among {len(view.voters)} voters" if verdict.level is Level.DOWN else "the leader does not answer"
    return f"{view.leader} leads, {count}, {verdict.may_lose} more may fail"


def _show_cas(cas: Sequence[CaUse]) -> None:
    """Who uses which CA, if there are several."""
    if len(cas) > 1:
        rows = ((one.name, ", ".join(one.trusted_by) or "none", ", ".join(one.nodes) or "none", one.sessions) for one in cas)
        emit_table("", ("CA", "trusted by", "used by nodes", "used by sessions"), rows)


def _show_backups(volumes: Iterable[VolumeProtection]) -> None:
    """Print what each volume would lose with the servers, and with the site."""
    columns = ("volume", "lost with the servers", "lost with the site", "rehearsed", "last earlier backup", "note")
    rows = [(it.volume, it.server_loss_text, it.site_loss_text, it.rehearsed_text, it.earlier_text, it.note) for it in volumes]
    if len(rows) > _BACKUPS_SHOWN:
        rows.sort(key=lambda row: not row[-1])
    if rows:
        emit_table("", columns, rows[:_BACKUPS_SHOWN])
    if len(rows) > _BACKUPS_SHOWN:
        show(f"and {counted(len(rows) - _BACKUPS_SHOWN, 'more volume', 'more volumes')}; --json lists all")


def _row(node: NodeView, verdict: HealthVerdict) -> tuple[object, ...]:
    lag = "" if node.lag is None else node.lag
    return (
        node.name,
        (node.role if node.answers else "?") + ("" if node.voter or node.role == "learner" else " (learner)"),
        node.term if node.answers else "",
        node.index_applied if node.answers else "",
        lag,
        "yes" if node.reachable else "no",
        node.client,
        node.version,
        verdict.note_on(node.name) or ("its certificate expires soon" if node.certificate_expiring else ""),
    )


def show_server(reply: admin_pb2.StatusReply) -> None:
    """What one node says about itself and its sessions."""
    emit_fields(
        (
            ("version", reply.version),
            ("cluster", reply.cluster_id),
            ("node", reply.node_id),
            *((("name", reply.name),) if reply.name else ()),
            ("role", f"{reply.role} (term {reply.term})"),
            ("state", f"read-only: {reply.read_only_reason}" if reply.read_only else "writable"),
            *_troubles(reply),
            *((("certificate", _certificate_text(reply)),) if reply.ca else ()),
            ("up", f"{reply.uptime_ms / 1000:.0f} s"),
            ("log index", f"{reply.index_applied} applied, {reply.index_checkpointed} checkpointed"),
            ("log", size_text(reply.wal_bytes)),
            ("metadata", size_text(reply.store_bytes)),
            ("memory", size_text(reply.rss_bytes)),
            ("inodes", reply.inodes),
            ("orphans", reply.orphans),
            ("slices to delete", reply.slices_pending_deletion),
            *((("leases", _leases_text(reply)),) if reply.role == "leader" else ()),
        )
    )
    _show_lists(reply)


def _troubles(reply: admin_pb2.StatusReply) -> list[tuple[str, str]]:
    return [("store adopted", why) for why in reply.stores_lost]


def _show_lists(reply: admin_pb2.StatusReply) -> None:
    _show_damage(reply)
    _show_certificates(reply)
    _show_overheads(reply.overheads)
    if reply.soft_exceeded:
        emit_table(
            "",
            ("above a soft limit", "volume", "used", "soft", "inodes", "isoft", "grace"),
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
    """Print the sessions. The server has authenticated `identity`; `client` is how the mount describes itself."""
    if sessions:
        emit_table(
            "",
            ("session", "volume", "identity", "client", "connected", "silent", "open files"),
            (
                (
                    s.session,
                    f"{s.volume} (claim {s.claim})" if s.claim else s.volume,
                    s.identity or "-",
                    s.client,
                    f"via {s.proxy}" if s.proxy else "yes" if s.connected else "no",
                    f"{s.silent_ms} ms",
                    s.open_files,
                )
                for s in sessions[:_SESSIONS_SHOWN]
            ),
        )
        _tell_rest(len(sessions))
