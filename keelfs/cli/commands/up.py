"""`keelfs up` and `keelfs down`: a complete file system in one directory: servers, volume, object store and mount."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from keelfs.admin.node import local_plan
from keelfs.base import link_guard
from keelfs.base.background import ReadyPipe, start_in_background
from keelfs.base.console import command, say, show
from keelfs.base.errors import ClientError
from keelfs.base.text_files import require_utf8
from keelfs.cli.commands.shared_options import DashboardOption, GroupsOption, MetricsOption
from keelfs.cli.commands.volume_options import DataAccessOption, DurabilityOption
from keelfs.client.volume_url import parse_address


def up(
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="Directory for metadata, objects and logs; created if missing.")
    ],
    mountpoint: Annotated[Path | None, typer.Argument(help="Mount the volume on this directory; created if missing.")] = None,
    background: Annotated[
        bool, typer.Option("-d", "--background", help="Run in the background. Return when everything is ready.")
    ] = False,
    nodes: Annotated[
        int | None, typer.Option(help="Number of servers: 1, or a cluster of 3 or 5.", show_default="as before, or 1")
    ] = None,
    groups: GroupsOption = 1,
    restart: Annotated[bool, typer.Option("--restart", help="Restart servers that exit.")] = False,
    store: Annotated[
        str,
        typer.Option(help="Object store of a new volume: s3://..., gs://..., az://... or file:///...", show_default="in DIR"),
    ] = "",
    durability: DurabilityOption = None,
    data_access: DataAccessOption = None,
    metrics: MetricsOption = "",
    dashboard: DashboardOption = False,
    ready_fd: Annotated[int, typer.Option(hidden=True)] = -1,
) -> None:
    """Run a file system on this machine, and mount it. Prints its URL. Ctrl-C or `keelfs down DIR` stops it."""
    require_utf8(str(directory.absolute()), "a data directory")
    directory = Path(os.path.abspath(directory))
    link_guard.require_unexposed(directory)
    mountpoint = Path(os.path.abspath(mountpoint)) if mountpoint is not None else None
    if background:
        start_in_background(sys.argv[1:], directory / "up.log")
        _announce(local_plan.plan(directory), mountpoint, dashboard, f"stop it with: {command('down', directory)}")
        return
    from keelfs.admin.node.supervisor import Supervisor

    ready = ReadyPipe(ready_fd)
    volume_settings = {name: value for name, value in {"durability": durability, "data_access": data_access}.items() if value}
    try:
        metrics_address = parse_address(metrics) if metrics else None
        with local_plan.locked(directory):
            plan = local_plan.plan(directory, nodes, groups)
            options = ["--dashboard"] if dashboard else []
            with Supervisor(
                plan, mountpoint, say, restart=restart, metrics=metrics_address, server_options=options, raft_groups=groups
            ) as supervisor:
                supervisor.start(store, **volume_settings)
                ready.report_ready(supervisor.remarks)
                _announce(plan, mountpoint, dashboard, "stop it with Ctrl-C")
                code = supervisor.run()
    except Exception as error:
        ready.fail(str(error))
        raise
    raise typer.Exit(code)


def _announce(plan: local_plan.LocalPlan, mountpoint: Path | None, dashboard: bool, how_to_stop: str) -> None:
    first = plan.nodes[0]
    if not plan.single:
        say(f"the cluster is running: {', '.join(local_plan.running(plan))}")
    if dashboard:
        say(f"the dashboard is at https://{first.admin}; get a token for it with: {command('token', 'login', first.listen)}")
    mounted = f"mounted on {mountpoint}; " if mountpoint is not None else ""
    say(f"{mounted}data and logs are in {plan.directory}; {how_to_stop}")
    show(plan.url)


def down(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory of `keelfs up` or `keelfs server`.")],
) -> None:
    """Stop the servers that run in DIR, and unmount their volumes. The data is kept."""
    from keelfs.admin.node.stopping import stop

    stopped = stop(Path(os.path.abspath(directory)))
    if not stopped:
        raise ClientError(f"nothing is running in {directory}")
    say(f"stopped: {', '.join(stopped)}")
