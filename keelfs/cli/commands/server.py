"""`keelfs server`: run a metadata node, either standalone or in a cluster."""

from __future__ import annotations

import contextlib
import sys
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final

import typer

from keelfs.base.addresses import is_loopback
from keelfs.base.background import PYTHON, ReadyPipe, start_in_background
from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.quantity import parse_count, parse_duration, parse_large_size, parse_long_duration
from keelfs.cli.command import Group
from keelfs.cli.commands.shared_options import DashboardOption, LogOptions, MetricsOption
from keelfs.client.volume_url import parse_address
from keelfs.config import own_certificates
from keelfs.config.settings import settings
from keelfs.config.target import admin_address
from keelfs.metaserver.config import ServerError, split_address

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from keelfs.metaserver.config import ServerConfig
    from keelfs.metaserver.port.ports import ServedAddresses
    from keelfs.metaserver.server import Metrics, Server


_KEELFS: Final = (*PYTHON, "-m", "keelfs")

BackgroundOption = Annotated[
    bool, typer.Option("-d", "--background", help="Run in the background. Return when the server answers.")
]


@dataclass(frozen=True, slots=True)
class AddressOptions:
    """A node's addresses. With `SecurityOptions`, these override the fields of node.json."""

    heading: ClassVar[str] = "Addresses"

    listen: Annotated[str, typer.Option(help="Address for clients, host:port.", show_default="127.0.0.1:7420")] = ""
    admin: Annotated[str, typer.Option(help="Address for administration.", show_default="the next port")] = ""
    peer: Annotated[str, typer.Option(help="Address for the other nodes of the cluster.")] = ""
    advertise_client: Annotated[str, typer.Option(help="Address announced to clients, if it is not --listen.")] = ""
    advertise_admin: Annotated[str, typer.Option(help="Administration address announced to others, if it is not --admin.")] = ""
    advertise_peer: Annotated[str, typer.Option(help="Address announced to other nodes, if it is not --peer.")] = ""
    name: Annotated[str, typer.Option(help="Name of the node in its cluster.")] = ""


@dataclass(frozen=True, slots=True)
class SecurityOptions:
    heading: ClassVar[str] = "TLS"

    tls_ca: Annotated[str, typer.Option(help="Certificate of the CA that signed the certificates of clients and nodes.")] = ""
    tls_cert: Annotated[str, typer.Option(help="Certificate of this node.")] = ""
    tls_key: Annotated[str, typer.Option(help="Private key of this node.")] = ""
    insecure: Annotated[bool | None, typer.Option(help="Listen without TLS. Anyone who reaches the ports has full access.")] = (
        None
    )


@dataclass(frozen=True, slots=True)
class LimitOptions:
    heading: ClassVar[str] = "Limits and retention"

    session_ttl: Annotated[str, typer.Option(help="A client silent for this long loses its session.", show_default="60s")] = ""
    max_sessions: Annotated[
        str, typer.Option(help="Maximum number of sessions; each mount needs one.", show_default="16384")
    ] = ""
    delete_delay: Annotated[str, typer.Option(help="Keep deleted data for at least this long.", show_default="30s")] = ""
    changelog_size: Annotated[str, typer.Option(help="Disk space for the changelog; 0 = no changelog.")] = "1GiB"
    changelog_keep: Annotated[str, typer.Option(help="How long the changelog keeps changes; 0 = no time limit.")] = "7d"
    mirror_retention: Annotated[
        str, typer.Option(help="How long deleted data is kept for a mirror that is offline or behind.")
    ] = "1d"
    log_segment: Annotated[int, typer.Option(hidden=True)] = 64 << 20
    log_retain: Annotated[int, typer.Option(hidden=True)] = 128 << 20

    def applied_to(self, config: ServerConfig) -> ServerConfig:
        """Return a copy of `config` with these limits. Raises ClientError."""
        site = settings()
        return replace(
            config,
            session_ttl_s=parse_duration(self.session_ttl or site.session_ttl),
            sessions_max=parse_count(self.max_sessions or site.max_sessions),
            delete_delay_s=parse_long_duration(self.delete_delay or site.delete_delay),
            changelog_bytes=parse_large_size(self.changelog_size),
            changelog_keep_s=parse_long_duration(self.changelog_keep),
            mirror_retention_s=parse_long_duration(self.mirror_retention),
            log_segment_bytes=self.log_segment,
            log_retain_bytes=self.log_retain,
        )


@dataclass(frozen=True, slots=True)
class JobOptions:
    heading: ClassVar[str] = "Background jobs"

    verify_interval: Annotated[str, typer.Option(help="How often the nodes compare their complete metadata; 0 = never.")] = "6h"
    rehearsal_interval: Annotated[
        str, typer.Option(help="How often the leader rehearses a restore from the backups; 0 = never.")
    ] = "1d"
    copy_rate: Annotated[
        str, typer.Option(help="On a mirror with its own store: maximum copy rate in bytes per second; 0 = no limit.")
    ] = "0"

    def applied_to(self, config: ServerConfig) -> ServerConfig:
        """Return a copy of `config` with these options. Raises ClientError."""
        return replace(
            config,
            verify_interval_s=parse_long_duration(self.verify_interval),
            rehearsal_interval_s=parse_long_duration(self.rehearsal_interval),
            rehearsal_command=(*_KEELFS, "backup", "verify", "--scheduled"),
            copy_command=copy_command(self.copy_rate),
        )


def server(
    data: Annotated[Path, typer.Option(help="Data directory of the node; created if missing.")],
    *,
    background: BackgroundOption = False,
    metrics: MetricsOption = "",
    dashboard: DashboardOption = False,
    addresses: Group[AddressOptions],
    security: Group[SecurityOptions],
    limits: Group[LimitOptions],
    jobs: Group[JobOptions],
    logs: Group[LogOptions],
    group: Annotated[int, typer.Option(hidden=True)] = 1,
    ready_fd: Annotated[int, typer.Option(hidden=True)] = -1,
) -> None:
    """Run a metadata server. Ctrl-C or SIGTERM stops it cleanly."""
    defaults = settings()
    if background:
        pid = start_in_background(sys.argv[1:], data / "server.log")
        say(f"the server is ready (process {pid}, log {data / 'server.log'})")
        return
    logs.configure(**({"group": group} if group > 1 else {}))
    ready = ReadyPipe(ready_fd)
    try:
        files = {"tls_ca": security.tls_ca, "tls_cert": security.tls_cert, "tls_key": security.tls_key}
        config = build_config(data, asdict(addresses) | files, security.insecure)
        config = replace(
            jobs.applied_to(limits.applied_to(config)),
            group=group,
            statistics=defaults.statistics,
            dashboard_command=(*_KEELFS, "cluster", "dashboard") if dashboard else (),
        )
        config = _with_own_certificates(config)
        with _renewing(config):
            code = _serve(config, ready, metrics)
    except ServerError as error:
        ready.fail(str(error))
        raise ClientError(str(error), exit_code=error.exit_code) from error
    except (ClientError, typer.BadParameter) as error:
        ready.fail(str(error))
        raise
    raise typer.Exit(code)


def _with_own_certificates(config: ServerConfig) -> ServerConfig:
    """Configure certificates from the user's own CA for a standalone server on loopback that has no TLS settings."""
    hosts = [split_address(name, address)[0] for name, address in (("listen", config.listen), ("admin", config.admin))]
    if config.tls is not None or config.insecure or config.name or not all(map(is_loopback, hosts)):
        return config
    return replace(config, tls=own_certificates.of_node(own_certificates.SINGLE_NODE))


def _renewing(config: ServerConfig) -> contextlib.AbstractContextManager[None]:
    if config.tls is None or config.group != 1:
        return contextlib.nullcontext()
    from keelfs.tls.renewal import renewing

    return renewing(Path(config.tls.cert).absolute())


def _record_client_certificate(config: ServerConfig, addresses: ServedAddresses) -> None:
    """Record which certificate this user's later commands need for this server."""
    served = (addresses.listen, addresses.admin)
    if config.tls is not None and (note := own_certificates.note_for(config.tls.ca)) is not None:
        own_certificates.remember(served, note)
    else:
        own_certificates.forget(served, but=config.tls.ca if config.tls is not None else "")


def copy_command(rate: str) -> tuple[str, ...]:
    """Return the command line that fills a mirror's own store. Raises ClientError."""
    parse_large_size(rate)
    return (*_KEELFS, "mirror", "copy", "--follow", "--copy-rate", rate)


def _metrics(address: str, is_vote_missing: Callable[[], bool]) -> Metrics:
    if not address:
        return contextlib.nullcontext
    from keelfs.metaserver.port.health import can_vote
    from keelfs.metrics import catalog, endpoint, health

    @contextlib.asynccontextmanager
    async def serving(node: Server) -> AsyncIterator[None]:
        def is_ready() -> bool:
            return can_vote(node.resources.replicator.status(), node.resources.pace) and not is_vote_missing()

        async with health.watching(node) as verdict, endpoint.serving(address, (*catalog.SERVER, verdict), node, is_ready):
            yield

    return serving


def _serve(config: ServerConfig, ready: ReadyPipe, metrics: str) -> int:
    """Run the server until it stops, and return its exit code. Raises ServerError."""
    from keelfs.admin.node.bucket_keys import BucketKeys
    from keelfs.admin.node.group_servers import GroupServers
    from keelfs.metaserver.server import serve

    groups = GroupServers(config, sys.argv[1:], metrics, ready)
    serving_metrics = _metrics(metrics, lambda: config.group == 1 and groups.is_vote_missing())

    @contextlib.asynccontextmanager
    async def side_services(node: Server) -> AsyncIterator[None]:
        async with serving_metrics(node), groups.supervising(node) if config.group == 1 else contextlib.nullcontext():
            yield

    def on_serving(addresses: ServedAddresses) -> None:
        _record_client_certificate(config, addresses)
        if config.group != 1 or not groups.has_additional_groups:
            ready.report_ready()

    with contextlib.closing(groups):
        config = replace(config, buckets=BucketKeys(settings().key_source()), judge=_judge_mirror)
        return serve(config, on_serving, side_services)


def _judge_mirror(config: ServerConfig, own_address: str) -> tuple[str, str]:
    from keelfs.admin.node import own_verdict  # only a mirror's leader needs it

    return own_verdict.for_source(own_verdict.view_from_node(config, own_address))


def build_config(data: Path, options: dict[str, str], insecure: bool | None) -> ServerConfig:
    """Build the server's configuration. Options take priority, then the directory's node.json, then the site's settings.

    `options` is keyed by the field names of node.json, and an empty value means "not given". Raises ClientError.
    """
    from keelfs.admin.node import node_settings
    from keelfs.admin.node.node_directory import config_of, require_finished

    require_finished(data)
    defaults = node_settings.read(data)
    site = settings()
    if defaults is None:
        defaults = node_settings.NodeSettings(name="", listen=site.listen, admin=site.admin, peer="")
    elif options["listen"] and not options["admin"] and not defaults.advertise_admin:
        defaults = replace(defaults, admin="")  # derive the admin port from the new --listen
    flags: dict[str, Any] = {key: value for key, value in options.items() if value}
    if insecure is not None:
        flags["insecure"] = insecure
    merged = replace(defaults, **flags)
    tls = [merged.tls_ca, merged.tls_cert, merged.tls_key]
    if any(tls) and not all(tls):
        raise ClientError("--tls-ca, --tls-cert and --tls-key belong together: give all three", exit_code=ExitCode.USAGE)
    address = parse_address(merged.listen)
    return config_of(data, replace(merged, listen=str(address), admin=merged.admin or admin_address(address)))
