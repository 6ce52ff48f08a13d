"""`keelfs csi ...`: the parts of the Kubernetes driver, one file each. They import the Kubernetes client only when they run."""

from __future__ import annotations

import typer

from keelfs.cli.commands.csi import controller, meta, node, sidecar

app = typer.Typer(help="Run the parts of the Kubernetes driver.", no_args_is_help=True)
app.command("controller")(controller.controller)
app.command("node")(node.node)
app.command("setup")(meta.setup)
app.command("join")(meta.join)
app.command("webhook")(sidecar.webhook)
app.command("mounter")(sidecar.mounter)
