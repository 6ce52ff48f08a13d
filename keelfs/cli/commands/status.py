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
from keelfs.admin.volume import quota_view
from keelfs.base.console import emit_fields, emit_json, emit_table, fields_of, say, show
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.wording import counted, size_text, time_text
from keelfs.cli.commands import quota
from keelfs.cli.commands.shared_options import AdminOption, JsonOption, ServerArgument
from keelfs.config.target import server_admin_addresses
from keelfs.protos import admin_pb2
from keelfs.rpc.admin_client import admin
from keelfs.tls.certificate_expiry import date

_REFUSALS_SHOWN = 10
_SESSIONS_SHOWN = 100
_BACKUPS_SHOWN = 100
_NODE_COLUMNS = ("node", "role", "term", "applied", "lag", "connected", "clients", "version", "note")


def describe(view: ClusterView, verdict: HealthVerdict, reply: admin_pb2.StatusReply | None) -> dict[str, Any]:
    """Return the whole status as JSON (schema in docs/reference/json.md)."""
    server = describe_server(reply) if reply is not None else None
    return describe_health(view, verdict) | {"nodes": [asdict(node) for node in view.nodes], "server": server}


def describe_groups(view: ClusterView, verdict: HealthVerdict, replies: Mapping[int, admin_pb2.StatusReply]) -> dict[str, Any]:
    """Return the whole status of a cluster with several Raft groups as JSON."""
    groups = [
        {"group": group_view.group} | describe(group_view, judge(group_view), replies.get(group_view.group))
        for group_view in view.groups
    ]
    return describe(view, verdict, replies.get(view.group)) | {"groups": groups}


def describe_health(view: ClusterView, verdict: HealthVerdict) -> dict[str, Any]:
    """Return the health of a cluster as JSON (schema in docs/reference/json.md)."""
    groups = [
        {"group": group_view.group} | describe_health(group_view, judge(group_view))
        for group_view in view.others and view.groups
    ]
    return {
        "cluster_id": view.cluster_id,
        "health": verdict.level.value,
        "leader": view.leader,
        "term": view.term,
        "quorum": view.quorum,
        "may_lose": verdict.may_lose,
        "problems": [asdict(problem) for problem in verdict.problems],
        "warnings": [asdict(warning) for warning in verdict.warnings],
        "cas": [ca._asdict() for ca in view.cas],
        "backups": [asdict(backup) for backup in view.every_backup],
    } | ({"groups": groups} if groups else {})


def describe_server(reply: admin_pb2.StatusReply) -> dict[str, Any]:
    """Return a server's status as JSON (schema in docs/reference/json.md). Unlike protobuf's JSON, it keeps numbers
    unquoted.
    """
    return fields_of(reply, "sessions_by_ca", "group", "catalog_behind_ms", "mirrors", "evidence") | {
        "soft_exceeded": [quota.describe(account) for account in reply.soft_exceeded],
        "backup": fields_of(reply.backup) if reply.HasField("backup") else None,
        "stalls": [fields_of(record.stall) | {"age_s": record.age_s} for record in reply.stalls],
        "lost_changes": [_describe_lost_changes(lost) for lost in reply.evidence.lost_changes],
    }


def _describe_lost_changes(lost: admin_pb2.LostChanges) -> dict[str, Any]:
    named = zip(lost.directories, lost.paths, strict=False)
    directories = [{"inode": ino, "path": path.decode("utf-8", "backslashreplace")} for ino, path in named]
    return fields_of(lost, "directories", "paths") | {"directories": directories}


def _leases_text(reply: admin_pb2.StatusReply) -> str:
    exclusive = counted(reply.directories_leased, "directory", "directories")
    shared = counted(reply.inodes_shared, "inode", "inodes")
    text = f"{shared} shared; {exclusive} held exclusively; {reply.leases_recalled} recalled"
    if not reply.slowest_recall_client:  # no recall has completed yet
        return text
    return f"{text}, the slowest in {reply.slowest_recall_ms} ms from {reply.slowest_recall_client}"


def _certificate_text(owner: admin_pb2.StatusReply | admin_pb2.SessionStatus) -> str:
    validity = "expires soon, on" if owner.certificate_expiring else "valid until"
    return f"{validity} {date(owner.certificate_expires_s)} ({owner.ca})"


def _show_certificates(reply: admin_pb2.StatusReply) -> None:
    """Print the sessions whose certificate expires soon or was issued by a different CA than the node's."""
    notable = [session for session in reply.sessions if session.certificate_expiring or session.ca not in ("", reply.ca)]
    if notable:
        rows = ((session.session, session.identity, _certificate_text(session)) for session in notable[:_SESSIONS_SHOWN])
        emit_table("", ("session", "identity", "certificate"), rows)
        _show_omitted_count(len(notable))


def _show_omitted_count(sessions: int) -> None:
    if sessions > _SESSIONS_SHOWN:
        show(f"and {counted(sessions - _SESSIONS_SHOWN, 'more session', 'more sessions')}; --json lists all")


def _show_damage(reply: admin_pb2.StatusReply) -> None:
    if not reply.quarantines:
        return
    rows = [(quarantine.volume, time_text(quarantine.since_ns), quarantine.reason) for quarantine in reply.quarantines]
    emit_table("", ("damaged and read-only", "since", "what failed"), rows)


def _show_overheads(overheads: Sequence[admin_pb2.Overhead]) -> None:
    """Print the volumes that store several times their live data."""
    rows = []
    for overhead in overheads:
        directory = overhead.path.decode("utf-8", "backslashreplace") or f"inode {overhead.directory}"
        sizes = map(size_text, (overhead.live_bytes, overhead.trash_bytes, overhead.snapshot_bytes))
        rows.append(
            (overhead.volume, *sizes, f"{directory} ({size_text(overhead.directory_bytes)})" if overhead.directory else "?")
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
        view = _query_cluster(addresses, server)
    except ClientError as error:
        # Rejected credentials do not mean that the cluster is down.
        if as_json and error.exit_code == ExitCode.UNAVAILABLE:
            view = cluster_view.unreachable_view(addresses)
            health = describe_health(view, judge(view))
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
        replies = _group_statuses(view, server)
        if as_json:
            emit_json(describe_groups(view, verdict, replies))
        else:
            _show_groups(view, verdict, replies)
        return
    # Trying an unreachable node first could cost a long timeout.
    answering = {node.admin for node in view.nodes if node.answers}
    leading = {node.admin for node in view.nodes if node.name == view.leader}  # only the leader knows the sessions
    with admin(
        sorted(addresses, key=lambda address: (address not in answering, address not in leading)), target=server
    ) as client:
        reply = client.status()
    if as_json:
        emit_json(describe(view, verdict, reply))
        return
    _show_health(view, verdict)
    if reply.name:
        emit_table("", _NODE_COLUMNS, (_row(node, verdict) for node in view.nodes))
    _show_format_hint(view.nodes)
    _show_backups(view.every_backup)
    _show_cas(view.cas)
    show_server(reply)
    for node in view.nodes:
        if node.name == view.leader and reply.role != "leader":
            show(f"only the leader lists the mounts; see them with: keelfs status {node.client}")


def _query_cluster(addresses: Sequence[str], server: str) -> ClusterView:
    """Query all nodes. Retry briefly while a new leader has not yet read its backups or heard from its mirrors."""
    until_s = time.monotonic() + cluster_view.DEADLINE_S
    while True:
        view = cluster_view.query_all_groups(addresses, lambda address: admin(address, cluster_view.DEADLINE_S, target=server))
        if time.monotonic() > until_s or all(problem.kind is not ProblemKind.UNCONFIRMED for problem in judge(view).problems):
            return view
        time.sleep(cluster_view.DEADLINE_S / 10)


def _group_statuses(view: ClusterView, server: str) -> dict[int, admin_pb2.StatusReply]:
    """Return the status of each Raft group, preferably from its leader, because only leaders know the sessions."""
    addresses = {group_view.group: group_view.leader_first for group_view in view.groups if group_view.nodes}

    def ask(number: int) -> admin_pb2.StatusReply:
        with admin(addresses[number], target=server) as client:
            return client.status()

    gathered = all_groups.ask(addresses, ask)
    for note in gathered.notes():
        say(note)
    return gathered.value


def _show_groups(view: ClusterView, verdict: HealthVerdict, replies: Mapping[int, admin_pb2.StatusReply]) -> None:
    _show_health(view, verdict)
    columns = ("group", "health", "leader", "voters", "mounts", "inodes", "metadata", "memory")
    emit_table("", columns, (_group_row(group_view, replies.get(group_view.group)) for group_view in view.groups))
    if any(reply.name for reply in replies.values()):
        emit_table(
            "",
            ("group", *_NODE_COLUMNS),
            ((group_view.group, *_row(node, judge(group_view))) for group_view in view.groups for node in group_view.nodes),
        )
    _show_format_hint([node for group_view in view.groups for node in group_view.nodes])
    _show_backups(view.every_backup)
    _show_cas(_cas_of(view.groups))
    merged = admin_pb2.StatusReply()
    for reply in replies.values():
        merged.MergeFrom(reply)  # this concatenates the repeated fields
    merged.refusals.update(sum((Counter(dict(reply.refusals)) for reply in replies.values()), Counter[str]()))
    cluster_fields = [("cluster", view.cluster_id)] if view.cluster_id else []
    emit_fields((*cluster_fields, *_lost_store_fields(merged)))
    _show_lists(merged)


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
    merged = []
    for name in dict.fromkeys(use.name for group in groups for use in group.cas):
        uses = [next((use for use in group.cas if use.name == name), CaUse(name, [], [], 0)) for group in groups]
        lacking = {
            node.name
            for group, use in zip(groups, uses, strict=True)
            for node in group.nodes
            if node.name not in use.trusted_by
        }
        trusting = {node for use in uses for node in use.trusted_by} - lacking
        using = {node for use in uses for node in use.nodes}
        merged.append(CaUse(name, sorted(trusting), sorted(using), sum(use.sessions for use in uses)))
    return merged


def _show_format_hint(nodes: Sequence[NodeView]) -> None:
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
    count = f"{verdict.working} of {len(view.voters)} voters are healthy"
    if not view.leader:
        return f"no leader among {len(view.voters)} voters" if verdict.level is Level.DOWN else "the leader does not answer"
    return f"{view.leader} leads, {count}, {verdict.may_lose} more may fail"


def _show_cas(cas: Sequence[CaUse]) -> None:
    """Print which nodes and sessions use each CA, if there are several CAs."""
    if len(cas) > 1:
        rows = ((ca.name, ", ".join(ca.trusted_by) or "none", ", ".join(ca.nodes) or "none", ca.sessions) for ca in cas)
        emit_table("", ("CA", "trusted by", "used by nodes", "used by sessions"), rows)


def _show_backups(volumes: Iterable[VolumeProtection]) -> None:
    """Print what each volume would lose if the servers, or the whole site, were lost."""
    columns = ("volume", "lost with the servers", "lost with the site", "rehearsed", "last earlier backup", "note")
    rows = [
        (volume.volume, volume.server_loss_text, volume.site_loss_text, volume.rehearsed_text, volume.earlier_text, volume.note)
        for volume in volumes
    ]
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
    """Print one node's status and its sessions."""
    emit_fields(
        (
            ("version", reply.version),
            ("cluster", reply.cluster_id),
            ("node", reply.node_id),
            *((("name", reply.name),) if reply.name else ()),
            ("role", f"{reply.role} (term {reply.term})"),
            ("state", f"read-only: {reply.read_only_reason}" if reply.read_only else "writable"),
            *_lost_store_fields(reply),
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


def _lost_store_fields(reply: admin_pb2.StatusReply) -> list[tuple[str, str]]:
    return [("store adopted", reason) for reason in reply.stores_lost]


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
                    quota_view.name_of(account),
                    account.volume,
                    size_text(account.bytes_used),
                    size_text(account.limits.soft_bytes) if account.limits.soft_bytes else "-",
                    account.files + account.dirs,
                    account.limits.soft_inodes or "-",
                    quota_view.grace_text(account),
                )
                for account in reply.soft_exceeded
            ),
        )
    if reply.set_aside:
        emit_table("", ("set aside", "as", "by"), ((change.path, change.place, change.client) for change in reply.set_aside))
    if reply.refusals:
        emit_table("", ("denied most often", "refusals"), Counter(dict(reply.refusals)).most_common(_REFUSALS_SHOWN))
    groups = Counter(
        (session.cache_group, session.volume, session.cache_group_members) for session in reply.sessions if session.cache_group
    )
    if groups:  # mounts with different grants can form separate groups with the same name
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
                    session.session,
                    f"{session.volume} (claim {session.claim})" if session.claim else session.volume,
                    session.identity or "-",
                    session.client,
                    f"via {session.proxy}" if session.proxy else "yes" if session.connected else "no",
                    f"{session.silent_ms} ms",
                    session.open_files,
                )
                for session in sessions[:_SESSIONS_SHOWN]
            ),
        )
        _show_omitted_count(len(sessions))
