"""`keelfs cluster status|health`: the state of the nodes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import asdict
from typing import Annotated, Any

import typer

from keelfs.admin.node import cluster_view
from keelfs.admin.node.certificate_use import CaUse
from keelfs.admin.node.cluster_view import ClusterView, NodeView, Verdict, VolumeBackup
from keelfs.admin_client import admin
from keelfs.base.console import age_text, emit_fields, emit_json, emit_table, show
from keelfs.cli.commands.connection import AdminOption, JsonOption, ServerArgument
from keelfs.config.target import server_admin_addresses


def look(server: str, admin_at: str) -> ClusterView:
    """What every node of the cluster reports about itself."""
    return cluster_view.look(
        server_admin_addresses(server, admin_at), lambda at: admin(at, timeout_s=cluster_view.DEADLINE_S, target=server)
    )


def describe(view: ClusterView, verdict: Verdict) -> dict[str, Any]:
    """A cluster as JSON (schema in docs/reference/json.md)."""
    return {
        "cluster_id": view.cluster_id,
        "health": verdict.level.value,
        "leader": view.leader,
        "term": view.term,
        "quorum": view.quorum,
        "may_lose": verdict.may_lose,
        "problems": list(verdict.problems),
        "warnings": list(view.warnings),
        "cas": [one._asdict() for one in view.cas],
        "backups": [one._asdict() for one in view.backups],
        "nodes": [asdict(node) for node in view.nodes],
    }


def status(server: ServerArgument = "", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """Show the state of every node of a cluster."""
    view = look(server, admin_at)
    verdict = cluster_view.judge(view)
    if as_json:
        emit_json(describe(view, verdict))
        return
    emit_fields(
        (
            ("cluster", view.cluster_id),
            ("leader", view.leader or "none"),
            ("term", view.term),
            ("health", verdict.level.value),
            ("may lose", f"{verdict.may_lose} of {len(view.voters)} voters"),
        )
    )
    columns = ("node", "role", "term", "applied", "lag", "connected", "clients", "version", "note")
    emit_table("", columns, map(_row, view.nodes))
    if all(node.format_newest > node.format for node in view.nodes):
        show("all nodes support a newer format; turn it on with: keelfs cluster finalize")
    show_backups(view.backups)
    show_cas(view.cas)


def show_cas(cas: Sequence[CaUse]) -> None:
    """Who uses which CA, if there are several."""
    if len(cas) > 1:
        rows = ((one.name, ", ".join(one.trusted_by) or "none", ", ".join(one.nodes) or "none", one.sessions) for one in cas)
        emit_table("", ("CA", "trusted by", "used by nodes", "used by sessions"), rows)


def show_backups(backups: Iterable[VolumeBackup]) -> None:
    """The age of each volume's last backup."""
    rows = [
        (one.volume, f"{age_text(one.age_s)} ago" if one.last_s else "none yet", one.error or ("late" if one.late else ""))
        for one in backups
    ]
    if rows:
        emit_table("", ("volume", "last backup", "note"), rows)


def _row(node: NodeView) -> tuple[object, ...]:
    note = "does not answer" if not node.answers else f"read-only: {node.read_only_reason}" if node.read_only else ""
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
        note or ("its certificate expires soon" if node.certificate_expiring else ""),
    )


def health(
    server: ServerArgument = "",
    max_lag: Annotated[
        int, typer.Option(min=0, help="Largest number of log entries that a voter may be behind.")
    ] = cluster_view.LAG_MAX,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Check a cluster. Exit code 0: healthy, 3: it works but has a problem, 11: it accepts no writes."""
    view = look(server, admin_at)
    verdict = cluster_view.judge(view, max_lag)
    if as_json:
        facts = describe(view, verdict)
        del facts["nodes"]
        emit_json(facts)
    else:
        show(f"{verdict.level.value}: {_summary(view, verdict)}")
        for problem in verdict.problems:
            show(f"- {problem}")
        for warning in view.warnings:
            show(f"- warning: {warning}")
    raise typer.Exit(verdict.level.exit_code)


def _summary(view: ClusterView, verdict: Verdict) -> str:
    count = f"{view.together} of {len(view.voters)} voters work together"
    if not view.leader:
        return f"no leader among {len(view.voters)} voters"
    return f"{view.leader} leads, {count}, {verdict.may_lose} more may fail"
