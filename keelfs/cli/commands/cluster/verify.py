"""`keelfs cluster verify`: compares the states of all nodes."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated, Any, Final

import typer

from keelfs.admin.node import groups
from keelfs.admin.node.state_comparison import Comparison, compare
from keelfs.base import pods
from keelfs.base.console import emit_json, emit_table, fail, say, show
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.quantity import parse_duration
from keelfs.base.terminal import progress
from keelfs.cli.commands.shared_options import AdminOption, GroupOption, JsonOption, ServerArgument
from keelfs.rpc.admin_client import AdminClient, admin, cluster_client

_GRACE_S = 5.0  # lets the node's own deadline expire first, which gives a better message
_DIFFERENCES_SHOWN: Final = 10


def describe(comparison: Comparison) -> dict[str, Any]:
    """Return a comparison as JSON (schema in docs/reference/json.md)."""
    return {
        "index": comparison.index,
        "equal": comparison.equal,
        "complete": comparison.complete,
        "nodes": [asdict(node) for node in comparison.nodes],
        "differences": [difference._asdict() for difference in comparison.differences],
    }


def verify(
    server: ServerArgument = "",
    timeout: Annotated[str, typer.Option(help="How long to wait for each node and range of keys.")] = "10m",
    after: Annotated[str, typer.Option(metavar="KEY", help="Continue an interrupted comparison after this key.")] = "",
    group: GroupOption = None,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Compare the states of all nodes. Exit code 1: they differ, 3: a node did not answer."""
    timeout_s = parse_duration(timeout)
    try:
        start = bytes.fromhex(after)
    except ValueError:
        raise ClientError(f"--after takes a key in hexadecimal, not {after!r}", exit_code=ExitCode.USAGE) from None
    comparisons, code = {}, ExitCode.OK
    with cluster_client(server, admin_at) as cluster:
        clients = groups.select_clients(cluster, group)
        if after and len(clients) > 1:
            raise ClientError("--after needs --group", exit_code=ExitCode.USAGE)
        for number, client in clients.items():
            option = f"--group {number} " if group or len(clients) > 1 else ""
            try:
                comparisons[number] = _compare(client, server, timeout_s, start, option)
            except ClientError as error:
                if len(clients) == 1:
                    raise
                fail(f"Raft group {number} was not compared: {error}")
                code = ExitCode.PARTIAL
                continue
            if not as_json:
                _show(comparisons[number], f"Raft group {number} " if option else "")
    if as_json and len(clients) == 1:
        emit_json(describe(*comparisons.values()))
    elif as_json:
        emit_json([{"group": number, **describe(comparison)} for number, comparison in comparisons.items()])
    if not all(comparison.equal for comparison in comparisons.values()):
        raise typer.Exit(ExitCode.FAILURE)
    raise typer.Exit(code if all(comparison.complete for comparison in comparisons.values()) else ExitCode.PARTIAL)


def _compare(client: AdminClient, server: str, timeout_s: float, start: bytes, option: str) -> Comparison:
    """Compare the nodes' states, with a progress bar. `option` is the --group option to print in the resume hint."""
    last_key = start
    with progress("comparing keys", None) as update:

        def advance(so_far: Comparison, state_keys: int) -> None:
            nonlocal last_key
            if so_far.complete and so_far.equal:
                last_key = so_far.end
            update(completed=max(node.keys for node in so_far.nodes), total=state_keys or None)

        try:
            return compare(
                client, timeout_s, lambda address: admin(address, timeout_s + _GRACE_S, target=server), start, advance
            )
        finally:
            if last_key:
                say(f"the nodes are equal up to key {last_key.hex()}; to continue there, add: {option}--after {last_key.hex()}")


def _show(comparison: Comparison, group: str) -> None:
    rows = [
        (node.name, node.state[:16] or "?", node.keys if node.state else "", "DIFFERS" if node.differs else node.why)
        for node in comparison.nodes
    ]
    emit_table(f"{group}at index {comparison.index}", ("node", "digest", "keys", ""), rows)
    silent = [node.name for node in comparison.nodes if not node.state]
    for diff in comparison.differences[:_DIFFERENCES_SHOWN]:
        show(f"keys from {diff.after or 'the start'} to {diff.end or 'the end'} differ on {', '.join(diff.nodes)}")
    if not comparison.equal:
        differing = ", ".join(node.name for node in comparison.nodes if node.differs)
        show(f"the state of {differing} differs; {pods.replace_node('each such node')}")
    elif silent:
        show(f"the same on every node that answered; {', '.join(silent)} did not answer")
    else:
        show("the same on every node")
