"""`keelfs csi controller`: the CSI controller plugin, which creates volumes and snapshots."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Annotated

import typer

from keelfs.base.log import configure_logs
from keelfs.base.quantity import parse_duration
from keelfs.config.settings import settings
from keelfs.objects.key_source import forbid_core_dumps


def controller(
    path: Annotated[Path, typer.Option("--socket", help="Unix socket for the CSI calls.")] = Path("/csi/csi.sock"),
    builtin: Annotated[bool, typer.Option(help="Provision, resize and snapshot without the standard sidecars.")] = True,
    bind_snapshots: Annotated[
        bool, typer.Option("--bind-snapshots", help="Bind VolumeSnapshots too, in a cluster without a snapshot controller.")
    ] = False,
    topology: Annotated[bool, typer.Option("--topology", help="Tell the standard sidecars that nodes report labels.")] = False,
    check_interval: Annotated[str, typer.Option(help="Time between two checks of all claims.")] = "5m",
) -> None:
    """Create, expand, snapshot and delete the volumes of Kubernetes claims."""
    from keelfs.csi.controller import running

    if bind_snapshots and not builtin:
        raise typer.BadParameter("--bind-snapshots needs the built-in controllers; leave out --no-builtin")
    check_s = max(parse_duration(check_interval), 1.0)
    configure_logs(settings().log_level, settings().log_format, None)
    forbid_core_dumps()  # Secrets may hold the keys of volumes
    asyncio.run(running.run(path, builtin=builtin, bind_snapshots=bind_snapshots, topology=topology, check_s=check_s))
