"""The two ports: framed streams for clients (client_port.py), gRPC for administration (admin_port.py), with or without TLS.

The admin port answers Meta, Admin, Activity, Changelog, Mirror, health and reflection. With certificates both ports speak TLS.
Callers show a certificate of the cluster's own CA; for mounts and public calls a token can replace it.
Renewed files are used for the next connection.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import grpc
from google.protobuf import descriptor_pool
from grpc_health.v1 import health, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from keelfs.base import descriptor_limit
from keelfs.base.addresses import join_address
from keelfs.base.exit_codes import ServerExitCode
from keelfs.metaserver.admin.activity_service import ActivityService
from keelfs.metaserver.admin.admin_service import AdminService
from keelfs.metaserver.admin.changelog_service import ChangelogService
from keelfs.metaserver.admin.gate import Gate
from keelfs.metaserver.admin.mirror_service import MirrorService
from keelfs.metaserver.config import SOCKETS, ServerError, split_address
from keelfs.metaserver.groups import referrals
from keelfs.metaserver.leader.leadership import Leadership
from keelfs.metaserver.meta_api.service import MetaService
from keelfs.metaserver.port import descriptors
from keelfs.metaserver.port.admin_port import CALLS_MAX, AdminPort
from keelfs.metaserver.port.client_port import FramedListener
from keelfs.metaserver.port.request_heads import FIRST_BYTES_MAX
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import activity_pb2_grpc, admin_pb2_grpc, changelog_pb2_grpc, decoding, meta_service_pb2_grpc
from keelfs.protos.dump_frames import MESSAGE_BYTES_MAX

if TYPE_CHECKING:
    from keelfs.tls.contexts import Contexts, TlsFiles
    from keelfs.tls.verified import Verified

META_SERVICE: Final = "keelfs.meta.v1.Meta"
ADMIN_SERVICE: Final = "keelfs.admin.v1.Admin"
ACTIVITY_SERVICE: Final = "keelfs.activity.v1.Activity"
CHANGELOG_SERVICE: Final = "keelfs.changelog.v1.Changelog"
MIRROR_SERVICE: Final = "keelfs.changelog.v1.Mirror"

_GRPC_OPTIONS: Final = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX + (64 << 10)),  # sized for the messages of a dump
    ("grpc.max_send_message_length", -1),
    ("grpc.http2.max_ping_strikes", 0),  # idle clients ping every few seconds to detect a dead server
    ("grpc.max_connection_idle_ms", 300_000),  # the client reconnects for its next call
    ("grpc.http2.hpack_table_size.decoder", 4096),  # must match the decoder in request_heads.py
    ("grpc.max_metadata_size", FIRST_BYTES_MAX),  # by default, gRPC refuses a long token
    decoding.NO_COMPRESSION,
)


class _PoolWithMethods:
    """The default descriptor pool, except that methods count as symbols, as the reflection protocol requires."""

    def __getattr__(self, name: str) -> Any:
        return getattr(descriptor_pool.Default(), name)

    def FindFileContainingSymbol(self, symbol: str) -> Any:
        pool: Any = descriptor_pool.Default()
        try:
            return pool.FindFileContainingSymbol(symbol)
        except KeyError:
            service, _, method = symbol.rpartition(".")
            return pool.FindServiceByName(service).methods_by_name[method].containing_service.file


class ServedAddresses(NamedTuple):
    """The addresses that are served."""

    listen: str
    admin: str


class Ports:
    """The client port and the admin port. Call `start`, and always call `stop`, even if `start` fails."""

    def __init__(
        self,
        resources: ServerResources,
        leadership: Leadership,
        admin: AdminService,
        activity: ActivityService,
        feed: ChangelogService,
        mirror: MirrorService,
        health_answers: health.aio.HealthServicer,
    ) -> None:
        self._resources = resources
        self._leadership = leadership
        self._gate = Gate(resources, leadership)
        self._meta = MetaService(resources, leadership)
        self._admin = admin
        self._activity = activity
        self._feed = feed
        self._mirror = mirror
        self._health = health_answers
        self._clients: FramedListener | None = None
        self._grpc: AdminPort | None = None

    async def start(self) -> ServedAddresses:
        """Bind both ports, then serve. Raises ServerError."""
        config, on_fatal = self._resources.config, self._resources.on_fatal
        contexts = _contexts(config.tls)
        refer = partial(referrals.for_attach, self._resources)
        client_tls = admin_tls = contexts.client_port if contexts is not None else None
        if contexts is not None and config.dashboard_command:
            admin_tls = contexts.browsers
        limits = descriptors.shares(config, descriptor_limit.raise_limit(config.sessions_max))
        tunnel_tls = contexts.client if contexts is not None else None
        self._clients = FramedListener(self._leadership, on_fatal, client_tls, limits.clients, refer, tunnel_tls)
        sockets, has_dashboard = config.data_dir / SOCKETS, bool(config.dashboard_command)
        self._grpc = AdminPort(
            self._make_grpc, sockets, self._gate, limits=limits.admin, on_fatal=on_fatal, tls=admin_tls, dashboard=has_dashboard
        )
        listen = await _listen(self._clients, "listen", config.listen)
        return ServedAddresses(listen, await _listen(self._grpc, "admin", config.admin))

    def _make_grpc(self) -> grpc.aio.Server:
        server = grpc.aio.server(interceptors=[self._gate], options=_GRPC_OPTIONS, maximum_concurrent_rpcs=CALLS_MAX)
        meta_service_pb2_grpc.add_MetaServicer_to_server(self._meta, server)
        admin_pb2_grpc.add_AdminServicer_to_server(self._admin, server)
        activity_pb2_grpc.add_ActivityServicer_to_server(self._activity, server)
        changelog_pb2_grpc.add_ChangelogServicer_to_server(self._feed, server)
        changelog_pb2_grpc.add_MirrorServicer_to_server(self._mirror, server)
        health_pb2_grpc.add_HealthServicer_to_server(self._health, server)
        services = (META_SERVICE, ADMIN_SERVICE, ACTIVITY_SERVICE, CHANGELOG_SERVICE, MIRROR_SERVICE)
        pool: Any = _PoolWithMethods()
        reflection.enable_server_reflection((*services, health.SERVICE_NAME, reflection.SERVICE_NAME), server, pool)
        return server

    @property
    def refused(self) -> Mapping[str, int]:
        """The number of connections that the client port has refused, by reason."""
        return self._clients.refused if self._clients is not None else {}

    def review_admin_connections(self, accepts: Callable[[Verified | None], bool]) -> None:
        """Close the admin connections whose certificate or token is no longer accepted."""
        if self._grpc is not None:
            self._grpc.review(accepts)

    async def stop(self, grace_s: float) -> None:
        """Accept no new calls; running ones get `grace_s` to finish."""
        if self._clients is not None:
            await self._clients.close(grace_s)
        if self._grpc is not None:
            await self._grpc.stop(grace_s)
        await self._gate.relay.close()


def _contexts(files: TlsFiles | None) -> Contexts | None:
    """Return the TLS contexts for new connections, or None if the node is configured for plaintext. Raises ServerError."""
    if files is None:
        return None
    # This import takes a tenth of the startup time, which a plaintext node can save.
    from keelfs.tls.certificates import CertificateError
    from keelfs.tls.contexts import contexts_of

    try:
        return contexts_of(files)
    except CertificateError as error:
        raise ServerError(f"the certificates cannot be used: {error}", ServerExitCode.CONFIG) from error


def unknown_host(name: str, address: str | None, error: socket.gaierror) -> ServerError:
    """Return the error for the option `name`, whose host has no IP address."""
    problem = f"cannot listen on {address} (--{name}), because its name cannot be resolved: {error.strerror}"
    return ServerError(f"{problem}; check the name and the name servers", ServerExitCode.ADDRESS)


async def _listen(port: FramedListener | AdminPort, name: str, address: str) -> str:
    """Bind a port, and return its actual address. Raises ServerError."""
    try:
        return join_address(*await port.start(*split_address(name, address)))
    except socket.gaierror as error:
        raise unknown_host(name, address, error) from error
    except OSError as error:
        raise ServerError(
            f"cannot listen on {address} (--{name}): the port is taken or the address is not this machine's; "
            "stop the other program or choose another port",
            ServerExitCode.ADDRESS,
        ) from error
