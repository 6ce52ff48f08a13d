"""`keelfs cluster up|down`: a cluster on this machine, in one command."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keelfs.base.background import Ready, start_in_background
from keelfs.base.console import command, say, show
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.cli.commands.connection import DashboardOption, MetricsOption
from keelfs.client.volume_url import parse_address

if TYPE_CHECKING:
    from keelfs.admin.node.local_plan import LocalPlan

DirectoryArgument = Annotated[Path, typer.Argument(metavar="DIR", help="Directory of the cluster; `up` creates it if missing.")]


def up(
    count: Annotated[int, typer.Argument(metavar="N", help="Number of nodes: 1, 3 or 5.")],
    directory: DirectoryArgument,
    mountpoint: Annotated[
        Path | None, typer.Option("--mount", metavar="MOUNTPOINT", help="Also mount the volume here.")
    ] = None,
    restart: Annotated[bool, typer.Option("--restart", help="Restart nodes that exit.")] = False,
    metrics: MetricsOption = "",
    dashboard: DashboardOption = False,
    background: Annotated[
        bool, typer.Option("-d", "--background", help="Run in the background. Return when the cluster is ready.")
    ] = False,
    ready_fd: Annotated[int, typer.Option(hidden=True)] = -1,
) -> None:
    """Run a cluster on this machine, with certificates and a volume. Ctrl-C or `keelfs stop DIR` ends it."""
    from keelfs.admin.node import local_plan
    from keelfs.admin.node.cluster_up import LocalCluster

    directory = Path(os.path.abspath(directory))
    mountpoint = Path(os.path.abspath(mountpoint)) if mountpoint is not None else None
    if background:
        start_in_background(sys.argv[1:], directory / "up.log")
        _announce(local_plan.plan(directory, count), mountpoint, dashboard)
        return
    ready = Ready(ready_fd)
    try:
        with local_plan.locked(directory):
            plan = local_plan.plan(directory, count)
            first = parse_address(metrics) if metrics else None
            with LocalCluster(plan, mountpoint, say, restart=restart, metrics=first, dashboard=dashboard) as running:
                running.start()
                ready.tell()
                _announce(plan, mountpoint, dashboard)
                code = running.run()
    except (ClientError, OSError) as error:
        ready.fail(str(error))
        raise
    raise typer.Exit(code)


def _announce(plan: LocalPlan, mountpoint: Path | None, dashboard: bool) -> None:
    from keelfs.admin.node.embedded import announce_dashboard

    names = ", ".join(node.name for node in plan.nodes)
    say(f"the cluster runs: {names}; data, logs and certificates are in {plan.directory}")
    if mountpoint is not None:
        say(f"mounted on {mountpoint}")
    if dashboard:
        announce_dashboard(plan.nodes[0].listen)
    say(f"stop it with: {command('cluster', 'down', plan.directory)}")
    show(plan.url)


def down(directory: DirectoryArgument) -> None:
    """Stop the cluster that `keelfs cluster up` runs in DIR. Its data stays."""
    from keelfs.admin.node.cluster_up import down as end_cluster

    ended = end_cluster(Path(os.path.abspath(directory)))
    if not ended:
        raise ClientError(f"no cluster runs in {directory}", exit_code=ExitCode.FAILURE)
    say(f"ended: {', '.join(ended)}")
