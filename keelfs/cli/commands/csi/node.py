"""`keelfs csi node`."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Annotated, Final

import typer

from keelfs.base.log import configure_logs
from keelfs.cli.commands.shared_options import MetricsOption
from keelfs.client.volume_url import Address
from keelfs.config.settings import settings
from keelfs.csi.node import control_groups
from keelfs.objects.key_source import forbid_core_dumps

#: The directory for the mounts' Secrets. The chart backs it with memory.
_KEY_DIR: Final = Path("/run/keelfs-csi")


def node(
    name: Annotated[str, typer.Option("--node", help="Name of this node in Kubernetes.")],
    settings_file: Annotated[Path, typer.Option("--settings", help="JSON file with the node settings.")],
    pod_uid: Annotated[str, typer.Option(help="UID of this pod, whose CPU weight is then raised.")] = "",
    kubelet_dir: Annotated[Path, typer.Option(help="The kubelet's root directory.")] = Path("/var/lib/kubelet"),
    kubelet_host: Annotated[str, typer.Option(help="Address of the kubelet. Default: ask the API server for pods.")] = "",
    kubelet_port: Annotated[int, typer.Option(help="Port of the kubelet.", min=1, max=65535)] = 10250,
    topology_keys: Annotated[
        list[str] | None, typer.Option("--topology-key", help="Node label that describes its location. May be repeated.")
    ] = None,
    metrics: MetricsOption = "",
) -> None:
    """Serve the CSI node service, and run a mount pod for each mount of this node."""
    # Raise the CPU weight first. Otherwise the imports could take minutes on a busy node.
    control_groups.PodGroup(control_groups.ROOT, pod_uid).raise_weight()

    from keelfs.csi.api import Api
    from keelfs.csi.node.cluster import Cluster
    from keelfs.csi.node.daemon import running
    from keelfs.csi.node.host import Host
    from keelfs.csi.serving import until_stopped

    configure_logs(settings().log_level, settings().log_format)
    forbid_core_dumps()  # Secrets may hold the keys of volumes

    async def run() -> None:
        async with contextlib.AsyncExitStack() as stack:
            client = Api.connect("node")
            stack.push_async_callback(client.close)
            cluster = Cluster(client, name, kubelet_host and f"https://{Address(kubelet_host, kubelet_port)}")
            host = Host(name, kubelet_dir.resolve(), _KEY_DIR, settings_file, cluster)
            await stack.enter_async_context(running(host, topology_keys or (), metrics, pod_uid))
            await until_stopped()

    asyncio.run(run())
