"""`keelfs cluster verify`: compares the states of all nodes."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated, Any

import typer

from keelfs.admin.node.state_comparison import Comparison, compare
from keelfs.admin_client import admin, asked
from keelfs.base.console import emit_json, emit_table, show
from keelfs.base.exit_codes import ExitCode
from keelfs.base.quantity import parse_duration
from keelfs.cli.commands.shared_options import AdminOption, JsonOption, ServerArgument

_GRACE_S = 5.0  # the node's own deadline is to end first, with a better message


def describe(found: Comparison) -> dict[str, Any]:
    """A comparison as JSON (schema in docs/reference/json.md)."""
    return {
        "index": found.index,
        "equal": found.equal,
        "complete": found.complete,
        "nodes": [asdict(node) for node in found.nodes],
    }


def verify(
    server: ServerArgument = "",
    timeout: Annotated[str, typer.Option(help="How long to wait for each node.")] = "10m",
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Compare the states of all nodes. Exit code 1: they differ, 3: a node did not answer."""
    timeout_s = parse_duration(timeout)
    with asked(server, admin_at) as client:
        index = client.mark_digest()
        members = client.members().members
    found = compare(members, index, timeout_s, lambda at: admin(at, timeout_s=timeout_s + _GRACE_S, target=server))
    if as_json:
        emit_json(describe(found))
    else:
        _show(found)
    raise typer.Exit(ExitCode.FAILURE if not found.equal else ExitCode.OK if found.complete else ExitCode.PARTIAL)


def _show(found: Comparison) -> None:
    rows = [
        (node.name, node.state[:16] or "?", node.keys if node.state else "", "DIFFERS" if node.differs else node.why)
        for node in found.nodes
    ]
    emit_table(f"at index {found.index}", ("node", "digest", "keys", ""), rows)
    silent = [node.name for node in found.nodes if not node.state]
    if not found.equal:
        wrong = ", ".join(node.name for node in found.nodes if node.differs)
        show(f"the state of {wrong} differs. Remove each such node, and add it again with an empty directory")
    elif silent:
        show(f"the same on every node that answered; {', '.join(silent)} did not answer")
    else:
        show("the same on every node")
