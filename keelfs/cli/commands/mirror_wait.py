"""`keelfs mirror wait`: lets a script continue when a mirror has caught up."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import typer

from keelfs.base.quantity import parse_duration
from keelfs.cli.commands.shared_options import AdminOption, ServerArgument
from keelfs.rpc.admin_client import cluster_client


def wait(
    server: ServerArgument = "",
    timeout: Annotated[str, typer.Option(help="Give up after this long: exit code 3, or 11 if the mirror is down.")] = "1h",
    received: Annotated[
        bool, typer.Option("--received", help="If the source is lost: wait only for the data of the changes that have arrived.")
    ] = False,
    admin_at: AdminOption = "",
) -> None:
    """Wait until a mirror has all changes made so far at its source, and their data if it has its own store."""
    from keelfs.admin.mirror import catching_up

    catching_up.wait(partial(cluster_client, server, admin_at), parse_duration(timeout), asks_source=not received)
