"""`keelfs cluster dashboard`: the state of a cluster, in a browser."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keelfs.base import extras
from keelfs.base.addresses import is_loopback, is_wildcard
from keelfs.base.background import ReadyPipe
from keelfs.base.console import say, show
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.log import configure_logs
from keelfs.cli.commands.shared_options import AdminOption, MetricsOption, ServerArgument
from keelfs.client.volume_url import Address
from keelfs.config.settings import settings
from keelfs.config.target import server_admin_addresses, settings_for
from keelfs.csi.names import NAMESPACE
from keelfs.metaserver.config import ServerError, split_address

if TYPE_CHECKING:
    from keelfs.client.session.tls import ClientTlsFiles
    from keelfs.csi.view.observer import KubernetesObserver
    from keelfs.dashboard.clients import Clients
    from keelfs.dashboard.logins import Logins


def dashboard(
    server: ServerArgument = "",
    address: Annotated[str, typer.Option("--listen", help="Address for browsers, host:port.")] = "127.0.0.1:7430",
    cert: Annotated[Path | None, typer.Option("--https-cert", help="Serve HTTPS with this certificate.")] = None,
    key: Annotated[Path | None, typer.Option("--https-key", help="Private key of that certificate.")] = None,
    hosts: Annotated[
        list[str] | None, typer.Option("--host", metavar="NAME", help="Extra host name for plain HTTP. May be repeated.")
    ] = None,
    allow_actions: Annotated[
        bool, typer.Option("--allow-actions", help="Let visitors make the changes that their roles and logins allow.")
    ] = False,
    kubernetes: Annotated[
        bool, typer.Option("--kubernetes", help="Show pods and claims, with this pod's service account or $KUBECONFIG.")
    ] = False,
    namespace: Annotated[str, typer.Option(help="Namespace of the Kubernetes driver.")] = NAMESPACE,
    metrics: MetricsOption = "",
    admin_at: AdminOption = "",
    behind: Annotated[Path | None, typer.Option("--socket", hidden=True)] = None,
    ready_fd: Annotated[int, typer.Option(hidden=True)] = -1,
) -> None:
    """Serve a web dashboard of a cluster, and print a link that logs you in. Ctrl-C stops it."""
    extras.require("dashboard")
    import asyncio

    from keelfs import web_server
    from keelfs.dashboard.app import Dashboard, DashboardOptions
    from keelfs.dashboard.clients import Clients
    from keelfs.metrics.endpoint import serving_in_client
    from keelfs.metrics.process import BASIC

    site, addresses = settings_for(server), server_admin_addresses(server, admin_at)
    configure_logs(site.log_level, site.log_format)
    tls, names = site.tls_files(addresses), {name.lower() for name in (*(hosts or ()), socket.gethostname())}
    clients = Clients(addresses, tls, insecure=site.insecure)
    if behind is not None:
        options = DashboardOptions(tls is not None, frozenset({*names, addresses[0].rpartition(":")[0].lower()}), allow_actions)
        config = web_server.configure(Dashboard(clients, options).app, None, None)
        with contextlib.closing(clients):
            asyncio.run(web_server.serve(config, web_server.listen_behind_server(behind)))
        return
    host, port = _address(address, tls, cert, key)
    _require_role(clients)
    observer = _observer(namespace) if kubernetes else None
    web_app = Dashboard(clients, DashboardOptions(cert is not None, frozenset({*names, host.lower()}), allow_actions, observer))
    with web_server.listen_on(host, port) as listening, contextlib.closing(clients):
        display_host = socket.gethostname() if is_wildcard(host) else host
        origin = f"{'https' if cert else 'http'}://{Address(display_host, listening.getsockname()[1])}"

        def ready() -> None:
            _announce(origin, web_app.logins, tls, allow_actions)
            ReadyPipe(ready_fd).report_ready()

        async def run() -> None:
            async with serving_in_client(metrics, BASIC, None):
                await web_server.serve(web_server.configure(web_app.app, cert, key), listening, ready)

        asyncio.run(run())


def _observer(namespace: str) -> KubernetesObserver:
    from keelfs.csi.api import Api
    from keelfs.csi.view.observer import KubernetesObserver

    return KubernetesObserver(Api.connect("dashboard"), namespace)


def _address(listen: str, tls: ClientTlsFiles | None, cert: Path | None, key: Path | None) -> tuple[str, int]:
    """Parse --listen. Raises ClientError if logins would cross a network in plain text."""
    try:
        host, port = split_address("listen", listen)
    except ServerError as error:
        raise ClientError(str(error), exit_code=ExitCode.USAGE) from error
    if (cert is None) != (key is None):
        raise ClientError("--https-cert and --https-key belong together: give both", exit_code=ExitCode.USAGE)
    if is_loopback(host):
        return host, port
    if tls is None and not settings().insecure:
        message = f"without --tls-ca there are no logins, so anyone could use {listen}; give it, or listen on 127.0.0.1"
        raise ClientError(message, exit_code=ExitCode.USAGE)
    if tls is not None and cert is None:
        message = f"--listen {listen} is reachable from other machines, so logins need HTTPS; give --https-cert and --https-key"
        raise ClientError(message, exit_code=ExitCode.USAGE)
    return host, port


def _require_role(clients: Clients) -> None:
    """Check the dashboard's role with a status call, which requires the same role. If the cluster is down, only warn."""
    clients.find_groups(clients.borrowed)  # so that visitors can log in while the first Raft group is down
    try:
        with contextlib.closing(clients.unpooled()) as client:
            client.status()
    except ClientError as error:
        if error.exit_code != ExitCode.UNAVAILABLE:
            raise
        say(f"warning: {error}")


def _announce(origin: str, logins: Logins, tls: ClientTlsFiles | None, allow_actions: bool) -> None:
    from keelfs.dashboard.logins import LINK_S, sign_login

    if tls is None:
        say("without --tls-ca, the dashboard has no login: every visitor is an administrator")
        show(origin)
        return
    say(f"the dashboard is at {origin}; visitors get a token for it with: keelfs token login")
    # Print no login link if stdout goes to a log.
    if {"JOURNAL_STREAM", "KUBERNETES_SERVICE_HOST"} & os.environ.keys() and not sys.stdout.isatty():
        return
    with contextlib.suppress(ClientError):  # a node's certificate cannot sign a login
        code = logins.create_link(sign_login(tls, time.time(), actions=allow_actions))
        say(f"this link logs you in, once, within {LINK_S / 60:.0f} minutes:")
        show(f"{origin}/login?code={code}")
