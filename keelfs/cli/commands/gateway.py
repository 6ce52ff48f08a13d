"""`keelfs gateway s3` and `keelfs gateway webdav`: serve a volume to clients that have no mount."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from keelfs.base import extras
from keelfs.base.addresses import is_loopback
from keelfs.base.background import ReadyPipe
from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.log import configure_logs
from keelfs.cli.command import Group
from keelfs.cli.commands.shared_options import MetricsOption
from keelfs.client.volume_url import Address
from keelfs.config.settings import settings
from keelfs.metaserver.config import ServerError, split_address

_Url = Annotated[str, typer.Argument(help="The directory to serve: keel://host/volume[/path].")]


@dataclass(frozen=True, slots=True)
class GatewayOptions:
    keys: Annotated[Path, typer.Option(metavar="FILE", help="File with the access keys. Changes take effect within seconds.")]
    https_cert: Annotated[Path | None, typer.Option(help="Serve HTTPS with this certificate.")] = None
    https_key: Annotated[Path | None, typer.Option(help="Private key of that certificate.")] = None
    plain_http: Annotated[bool, typer.Option("--plain-http", help="Serve other machines without HTTPS.")] = False
    metrics: MetricsOption = ""
    access_log: Annotated[
        str, typer.Option(metavar="FILE", help="Append a line of JSON for each request; - is stdout.", show_default="off")
    ] = ""
    ready_fd: Annotated[int, typer.Option(hidden=True)] = -1


_Listen = Annotated[str, typer.Option("--listen", help="Address for clients, host:port.")]
_NAMES: Final = {"s3": "S3", "webdav": "WebDAV"}


def s3(url: _Url, options: Group[GatewayOptions], address: _Listen = "127.0.0.1:7440") -> None:
    """Serve a directory over S3, until Ctrl-C. Its subdirectories are the buckets."""
    _serve("s3", url, address, options)


def webdav(url: _Url, options: Group[GatewayOptions], address: _Listen = "127.0.0.1:7441") -> None:
    """Serve a directory over WebDAV, until Ctrl-C."""
    _serve("webdav", url, address, options)


def _serve(protocol: str, url: str, listen: str, options: GatewayOptions) -> None:
    extras.require("gateway")
    import uvloop

    from keelfs.gateway.running import GatewayConfig, run
    from keelfs.web_server import listen_on

    configure_logs(settings().log_level, settings().log_format)
    host, port = _address(listen, options)
    config = GatewayConfig(protocol, url, options.keys, options.https_cert, options.https_key, options.access_log)
    if options.metrics:
        from keelfs.gateway.metrics import GATEWAY
        from keelfs.metrics.endpoint import serving_in_client

        config = replace(config, exporter=partial(serving_in_client, options.metrics, GATEWAY))
    with listen_on(host, port) as listening:

        def ready() -> None:
            origin = f"{'https' if options.https_cert else 'http'}://{Address(host, listening.getsockname()[1])}"
            say(f"serving {url} over {_NAMES[protocol]} at {origin}")
            ReadyPipe(options.ready_fd).report_ready()

        uvloop.run(run(config, listening, ready))


def _address(listen: str, options: GatewayOptions) -> tuple[str, int]:
    """Parse --listen. Raises ClientError if requests would cross a network in plain text by accident."""
    try:
        host, port = split_address("listen", listen)
    except ServerError as error:
        raise ClientError(str(error), exit_code=ExitCode.USAGE) from error
    if (options.https_cert is None) != (options.https_key is None):
        raise ClientError("--https-cert and --https-key belong together: give both", exit_code=ExitCode.USAGE)
    if not is_loopback(host) and options.https_cert is None and not options.plain_http:
        risk = f"other machines can reach --listen {listen}, and could read and replay requests"
        raise ClientError(f"{risk}; give --https-cert and --https-key, or --plain-http", exit_code=ExitCode.USAGE)
    return host, port
