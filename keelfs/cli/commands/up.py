"""`keelfs up` and `keelfs stop`: a complete file system in one directory: server, volume, object store and mount."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from keelfs.admin.node.embedded import ADDRESS, META, Embedded, announce_dashboard
from keelfs.admin.node.local_plan import holder, locked, require_no_cluster
from keelfs.base.background import Ready, start_in_background
from keelfs.base.console import command, say
from keelfs.base.errors import ClientError
from keelfs.cli.commands.connection import DashboardOption, DataAccessOption, DurabilityOption, MetricsOption


def _require_ended(directory: Path) -> None:
    """Check that no server of an earlier, killed `up` is running. Raises ClientError."""
    left = holder(directory / META / "state" / "keelfs.lock")
    if left is not None:
        raise ClientError(f"process {left} still runs from an earlier start; stop it with: {command('stop', directory)}")


def up(
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="Directory for metadata, objects and logs; created if missing.")
    ],
    mountpoint: Annotated[Path, typer.Argument(help="Empty directory; created if missing.")],
    store: Annotated[
        str, typer.Option(help="Object store of a new volume: s3://... or file:///...", show_default="in DIR")
    ] = "",
    durability: DurabilityOption = None,
    data_access: DataAccessOption = None,
    metrics: MetricsOption = "",
    dashboard: DashboardOption = False,
    background: Annotated[
        bool, typer.Option("-d", "--background", help="Run in the background. Return when the volume is mounted.")
    ] = False,
    ready_fd: Annotated[int, typer.Option(hidden=True)] = -1,
) -> None:
    """Start a server and mount its volume. All files are in DIR. Ctrl-C or `keelfs stop DIR` ends it."""
    directory, mountpoint = Path(os.path.abspath(directory)), Path(os.path.abspath(mountpoint))
    require_no_cluster(directory)
    if background:
        start_in_background(sys.argv[1:], directory / "up.log")
        say(f"mounted on {mountpoint}; stop it with: {command('stop', directory)}")
        if dashboard:
            announce_dashboard((directory / ADDRESS).read_text().strip())
        return
    ready = Ready(ready_fd)
    try:
        with (
            locked(directory),
            Embedded(
                directory, mountpoint, store, metrics, dashboard=dashboard, durability=durability, data_access=data_access
            ) as running,
        ):
            _require_ended(directory)
            running.start()
            ready.tell()
            say(f"mounted on {mountpoint} ({running.url}); data in {directory}; stop it with Ctrl-C")
            if dashboard:
                announce_dashboard(running.address)
            code = running.wait()
    except Exception as error:
        ready.fail(str(error))
        raise
    raise typer.Exit(code)


def stop(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory of `up`, `cluster up` or `server`.")],
) -> None:
    """Stop what runs in DIR, and unmount its volume. `keelfs up`, `keelfs cluster up` or `keelfs server` has started it."""
    from keelfs.admin.node.stopping import stop as end

    ended = end(Path(os.path.abspath(directory)))
    if not ended:
        raise ClientError(f"nothing runs in {directory}")
    say(f"ended: {', '.join(ended)}")
