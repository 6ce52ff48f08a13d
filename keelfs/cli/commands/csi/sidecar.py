"""`keelfs csi webhook`, which adds sidecars to pods, and `keelfs csi mounter`, which runs in those sidecars."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import threading
from typing import Annotated, Final

import typer

from keelfs.base import extras
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.log import configure_logs
from keelfs.base.quantity import parse_whole_seconds
from keelfs.cli.commands.shared_options import MetricsOption
from keelfs.config.settings import settings
from keelfs.objects.key_source import forbid_core_dumps

_TTL_RANGE_S: Final = (30, 24 * 3600)


def webhook(
    image: Annotated[str, typer.Option(help="Image of the sidecars.")],
    pull_policy: Annotated[str, typer.Option(help="imagePullPolicy of the sidecars.")] = "IfNotPresent",
    defaults: Annotated[
        list[str] | None,
        typer.Option("--default", metavar="NAME=VALUE", help="A mount setting for classes that lack it. May be repeated."),
    ] = None,
    token_ttl: Annotated[str, typer.Option(help="Lifetime of the sidecars' tokens, at most 24h.")] = "12h",
    where: Annotated[str, typer.Option("--listen", help="Address for the API server, host:port.")] = "0.0.0.0:9443",
    additions: Annotated[str, typer.Option(metavar="JSON", help="More env, volumes and volumeMounts for the sidecars.")] = "{}",
    metrics: MetricsOption = "",
) -> None:
    """Add sidecars to pods to mount their claims, and renew the sidecars' tokens."""
    from keelfs.client.volume_url import parse_address
    from keelfs.csi.api import Api
    from keelfs.csi.parameters import MountSettings
    from keelfs.csi.pod_options import ContainerOptions
    from keelfs.csi.sidecar.injection import Template

    extras.require("kubernetes")
    from keelfs.csi.sidecar.webhook import serve

    configure_logs(settings().log_level, settings().log_format)
    forbid_core_dumps()  # Secrets may hold the keys of volumes
    mount_defaults = MountSettings.parse({name: value for name, _, value in (pair.partition("=") for pair in defaults or ())})
    address, ttl_s = parse_address(where), parse_whole_seconds(token_ttl)
    if not _TTL_RANGE_S[0] <= ttl_s <= _TTL_RANGE_S[1]:
        raise ClientError("--token-ttl must be between 30s and 24h", exit_code=ExitCode.USAGE)
    try:
        template = Template(
            image, pull_policy, mount_defaults.mount_attributes(), ContainerOptions.model_validate_json(additions)
        )
    except ValueError:
        message = "--additions must be a JSON object with lists for env, volumes and volumeMounts"
        raise ClientError(message, exit_code=ExitCode.USAGE) from None

    async def run() -> None:
        api = Api.connect("webhook")
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(api.close)
            await serve(api, address.host, address.port, template, ttl_s, metrics)

    asyncio.run(run())


def mounter(
    volumes: Annotated[list[str], typer.Argument(metavar="VOLUME[:ro]...", help="Claims, by their names in the pod.")],
) -> None:
    """Mount the claims of a pod with sidecars."""
    from keelfs.csi.sidecar import layout
    from keelfs.csi.sidecar.mounter import run

    configure_logs(settings().log_level, settings().log_format)
    stop = threading.Event()
    # Set the event from a new thread, because the signal may interrupt this thread while it holds the event's lock.
    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=stop.set).start())
    if not run(volumes, layout.TOP, stop):
        raise typer.Exit(ExitCode.PARTIAL)
