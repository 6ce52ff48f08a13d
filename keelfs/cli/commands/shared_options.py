"""Arguments and options that many commands share."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar

import typer

from keelfs.base import extras
from keelfs.base.log import configure_logs
from keelfs.config.settings import settings


def _require_dashboard(is_requested: bool) -> bool:
    """Fail early if --dashboard is given but the dashboard is not installed. It would keep crashing in the background."""
    if is_requested:
        extras.require("dashboard")
    return is_requested


ServerArgument = Annotated[
    str,
    typer.Argument(help="A node: keel:// URL, host:port, or a path on a mount. Default: the configured server."),
]
AdminOption = Annotated[str, typer.Option("--admin", help="Administration address, if it is not the server's port + 1.")]
MetricsOption = Annotated[
    str, typer.Option(metavar="HOST:PORT", help="Serve Prometheus metrics at this address, without TLS.", show_default="off")
]
DashboardOption = Annotated[
    bool, typer.Option("--dashboard", callback=_require_dashboard, help="Serve the dashboard on the admin port.")
]
NewVolumeArgument = Annotated[str, typer.Argument(metavar="URL", help="The new volume: keel://host[:port]/volume.")]
AdoptVolumeOption = Annotated[
    bool, typer.Option("--adopt", help="Adopt the objects. The original volume must no longer exist.")
]
ForceAdoptOption = Annotated[
    bool, typer.Option("--force", help="With --adopt: even if the other cluster may still run or cannot be reached.")
]
PartOption = Annotated[
    str, typer.Option(metavar="I/N", help="Do only part I of N, counted from 0. The parts can run on different machines.")
]
ResumeOption = Annotated[
    Path | None,
    typer.Option("--resume", metavar="DIR", help="Save the progress here. The same command then continues from it."),
]
GroupsOption = Annotated[
    int, typer.Option(min=1, max=64, help="Number of Raft groups. Each is a process on every node, and needs three ports.")
]
ForceOption = Annotated[bool, typer.Option("--force", help="Even if the cluster's health speaks against it.")]
GroupOption = Annotated[int | None, typer.Option(min=1, help="Only this Raft group.", show_default="all")]
CrossOption = Annotated[bool, typer.Option("--cross-junctions", help="Include the volumes that are attached below the path.")]
JsonOption = Annotated[bool, typer.Option("--json", help="Write JSON.")]


@dataclass(frozen=True, slots=True)
class LogOptions:
    """The logging options of long-running commands."""

    heading: ClassVar[str] = "Logging"

    log_level: Annotated[str, typer.Option(help="Log level: debug, info, warning or error.", show_default="info")] = ""
    log_format: Annotated[str, typer.Option(help="Log format: console or json.", show_default="console")] = ""

    def configure(self, **fields: object) -> None:
        """Set up logging, with `fields` added to every record. Raises ClientError."""
        configure_logs(
            self.log_level.lower() or settings().log_level, self.log_format.lower() or settings().log_format, **fields
        )
