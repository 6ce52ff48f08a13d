"""`keelfs csi controller`: the CSI controller plugin, which creates volumes and snapshots."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Annotated

import typer

from keelfs.base.log import configure_logs
from keelfs.base.quantity import parse_long_duration
from keelfs.cli.commands.shared_options import MetricsOption
from keelfs.config.settings import settings
from keelfs.objects.key_source import forbid_core_dumps


def controller(
    path: Annotated[Path, typer.Option("--socket", help="Unix socket for the CSI calls.")] = Path("/csi/csi.sock"),
    topology: Annotated[bool, typer.Option("--topology", help="Tell the standard sidecars that nodes report labels.")] = False,
    check_interval: Annotated[str, typer.Option(help="Time between two checks of the claims' health; 0 for none.")] = "5m",
    metrics: MetricsOption = "",
) -> None:
    """Create, expand, snapshot and delete the volumes of Kubernetes claims."""
    from keelfs.csi.controller import running

    check_s = parse_long_duration(check_interval)
    configure_logs(settings().log_level, settings().log_format)
    forbid_core_dumps()  # Secrets may hold the keys of volumes
    asyncio.run(running.run(path, topology=topology, metrics=metrics, check_s=check_s))
