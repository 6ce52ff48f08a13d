"""`keelfs cluster verify`: compares the states of all nodes."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated, Any, Final

import typer

from keelfs.admin.node import groups
from keelfs.admin.node.state_comparison import Comparison, compare
from keelfs.admin_client import AdminClient, admin, asked
from keelfs.base.console import emit_json, emit_table, fail, say, show
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.quantity import parse_duration
from keelfs.base.terminal import progress
from keelfs.cli.commands.shared_options import AdminOption, GroupOption, JsonOption, ServerArgument

_GRACE_S = 5.0  # the node's own deadline is to end first, with a better message
_SHOWN: Final = 10  # ranges that differ


def describe(found: Comparison) -> dict[str, Any]:
    """A comparison as JSON (schema in docs/reference/json.md)."""
    return {
        "index": found.index,
        "equal": found.equal,
        "complete": found.complete,
        "nodes": [asdict(node) for node in found.nodes],
        "differences": [one._asdict() for one in found.differences],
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
    found, code = {}, ExitCode.OK
    with asked(server, admin_at) as cluster:
        clients = groups.chosen(cluster, group)
        if after and len(clients) > 1:
            raise ClientError("--after needs --group", exit_code=ExitCode.USAGE)
        for number, client in clients.items():
            option = f"--group {number} " if group or len(clients) > 1 else ""
            try:
                found[number] = _compare(client, server, timeout_s, start, option)
            except ClientError as error:
                if len(clients) == 1:
                    raise
                fail(f"Raft group {number} was not compared: {error}")
                code = ExitCode.PARTIAL
                continue
            if not as_json:
                _show(found[number], f"Raft group {number} " if option else "")
    if as_json and len(clients) == 1:
        emit_json(describe(*found.values()))
    elif as_json:
        emit_json([{"group": number, **describe(one)} for number, one in found.items()])
    if not all(one.equal for one in found.values()):
        raise typer.Exit(ExitCode.FAILURE)
    raise typer.Exit(code if all(one.complete for one in found.values()) else ExitCode.PARTIAL)


def _compare(client: AdminClient, server: str, timeout_s: float, start: bytes, option: str) -> Comparison:
    """Compare the nodes' states with a progress bar. `option` names the client's Raft group."""
    reached = start
    with progress("comparing keys", None) as update:

        def advance(so_far: Comparison, state_keys: int) -> None:
            nonlocal reached
            if so_far.complete and so_far.equal:
                reached = so_far.end
            update(completed=max(node.keys for node in so_far.nodes), total=state_keys or None)

        try:
            return compare(client, timeout_s, lambda at: admin(at, timeout_s + _GRACE_S, target=server), start, advance)
        finally:
            if reached:
                say(f"the nodes are equal up to key {reached.hex()}; to continue there, add: {option}--after {reached.hex()}")


def _show(found: Comparison, group: str) -> None:
    rows = [
        (node.name, node.state[:16] or "?", node.keys if node.state else "", "DIFFERS" if node.differs else node.why)
        for node in found.nodes
    ]
    emit_table(f"{group}at index {found.index}", ("node", "digest", "keys", ""), rows)
    silent = [node.name for node in found.nodes if not node.state]
    for one in found.differences[:_SHOWN]:
        show(f"keys from {one.after or 'the start'} to {one.end or 'the end'} differ on {', '.join(one.nodes)}")
    if not found.equal:
        wrong = ", ".join(node.name for node in found.nodes if node.differs)
        show(f"the state of {wrong} differs. Remove each such node, and add it again with an empty directory")
    elif silent:
        show(f"the same on every node that answered; {', '.join(silent)} did not answer")
    else:
        show("the same on every node")
