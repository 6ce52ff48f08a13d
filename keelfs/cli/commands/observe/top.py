"""`keelfs top`: what a cluster is doing now."""

from __future__ import annotations

import contextlib
import sys
from typing import Annotated

import typer

from keelfs.base.console import emit_json
from keelfs.base.exit_codes import ExitCode
from keelfs.base.quantity import parse_duration
from keelfs.base.terminal import out, table_width
from keelfs.cli.commands.shared_options import AdminOption, JsonOption, ServerArgument
from keelfs.cli.top import readings, screen
from keelfs.cli.top.terminal import LiveView
from keelfs.config.target import names_volume, server_admin_addresses, volume_of

_INTERVAL_MIN_S = 0.1
_ORDERS = ", ".join(screen.SORT_KEYS.values())


def top(
    server: ServerArgument = "",
    sort: Annotated[str, typer.Option(help=f"Order of the mounts: {_ORDERS}.")] = "latency",
    interval: Annotated[str, typer.Option(help="Time between two updates.")] = "2s",
    once: Annotated[bool, typer.Option("--once", help="Print one view and exit.")] = False,
    limit: Annotated[int, typer.Option(min=1, max=500, help="Maximum number of mounts with --once or --json.")] = 20,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Show what a cluster is doing: health, operations, latencies, mounts, busy users and directories."""
    if (sort := sort.lower()) not in screen.SORT_KEYS.values():
        raise typer.BadParameter(f"--sort {sort!r} is not an order; choose one of {_ORDERS}")
    interval_s = max(parse_duration(interval), _INTERVAL_MIN_S)
    volume = volume_of(server).volume if names_volume(server) else ""
    is_live = not (once or as_json) and sys.stdin.isatty() and sys.stdout.isatty() and not out.is_dumb_terminal
    with contextlib.closing(readings.ClusterPoller(server_admin_addresses(server, admin_at), server, volume)) as reader:
        first = reader.read(sort, out.height if is_live else limit)
        error = first.error
        if error is not None and (as_json or first.view is None or error.exit_code != ExitCode.UNAVAILABLE):
            raise error
        if as_json:
            emit_json(readings.describe(first))
        elif is_live:
            LiveView(reader, volume, sort, interval_s).run(first)
        else:
            for line in screen.lines_of(first, volume, sort, table_width(), None):
                out.print(line)
            raise typer.Exit(ExitCode.OK if error is None else error.exit_code)
