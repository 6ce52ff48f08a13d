"""Options that the `keelfs cluster` commands share: which server to ask, and the settings of a node."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar, Final

import typer

from keelfs.base.console import command
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.session.tls import ClientTlsFiles as ClientTlsFiles
from keelfs.client.volume_url import parse_address
from keelfs.config.settings import settings
from keelfs.config.target import server_admin_addresses
from keelfs.core.access.grant import NODE
from keelfs.rpc.admin_client import AdminClient

if TYPE_CHECKING:
    from keelfs.admin.node.node_settings import NodeSettings
    from keelfs.tls.contexts import TlsFiles

DataOption = Annotated[Path, typer.Option("--data", help="Data directory of the node.")]


@dataclass(frozen=True, slots=True)
class NodeAddresses:
    """The options for the name and addresses of a node that a command creates."""

    heading: ClassVar[str] = "Node address"

    name: Annotated[str, typer.Option(help="Name of the node: up to 32 characters of a-z, 0-9 and '-'.")]
    client: Annotated[str, typer.Option("--listen", help="Address for clients, host:port.")]
    admin: Annotated[str, typer.Option(help="Address for administration.", show_default="the next port")] = ""
    peer: Annotated[str, typer.Option(help="Address for the other nodes.", show_default="the port after that")] = ""


@dataclass(frozen=True, slots=True)
class NodeAccess:
    """The options for a new node's advertised addresses and TLS."""

    heading: ClassVar[str] = "Node access"

    advertise_client: Annotated[str, typer.Option(help="Address announced to clients, if it is not --listen.")] = ""
    advertise_admin: Annotated[str, typer.Option(help="Administration address announced to others, if it is not --admin.")] = ""
    advertise_peer: Annotated[str, typer.Option(help="Address announced to other nodes, if it is not --peer.")] = ""
    certs: Annotated[str, typer.Option(help="Directory with ca.crt, NAME.crt and NAME.key.")] = ""
    tls_ca: Annotated[str, typer.Option(help="Certificate of the cluster's CA, instead of the one in --certs.")] = ""
    tls_cert: Annotated[str, typer.Option(help="Certificate of the node, instead of the one in --certs.")] = ""
    tls_key: Annotated[str, typer.Option(help="Private key of the node, instead of the one in --certs.")] = ""
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Listen without TLS. Anyone who reaches the ports has full access.")
    ] = False


NO_NODE: Final = NodeAddresses("", "")


@contextlib.contextmanager
def client_for_node(node: NodeSettings, server: str, admin_at: str) -> Iterator[AdminClient]:
    """Yield an admin client of the cluster, for a command that sets up `node`.

    Without a configured certificate, it uses the admin.crt next to the node's certificate, or else the node's own. Raises
    ClientError, including when the node could not connect with its own certificate.
    """
    addresses = server_admin_addresses(server, admin_at)
    tls = settings().tls_files(addresses) or _fallback_tls(node)
    try:
        with contextlib.closing(AdminClient(addresses, tls=tls, insecure=node.insecure or settings().insecure)) as client:
            node_tls = ClientTlsFiles.from_options(node.tls_ca, node.tls_cert, node.tls_key)
            if tls != node_tls:
                _require_trust(client, node.name, node_tls)
            yield client
    except ClientError as error:
        if error.errno != errno.EACCES:
            raise
        raise ClientError(
            f"{error}\nRun as an administrator: set KEELFS_TLS_CA, KEELFS_TLS_CERT and KEELFS_TLS_KEY. To create a mirror, "
            f"it is enough that an administrator runs: keelfs grant add node:{node.name} SOURCE --role mirror",
            exit_code=error.exit_code,
        ) from error


def _require_trust(client: AdminClient, name: str, tls: ClientTlsFiles | None) -> None:
    """Check that the node can connect with its own certificate. Raises ClientError.

    Otherwise the command would succeed with the administrator's certificate, and the node would fail when it starts.
    """
    with contextlib.closing(AdminClient(client.addresses, tls=tls, insecure=tls is None)) as node:
        failure = _connection_failure(node, name)
    if failure is None:
        return
    if (admin_failure := _connection_failure(client, name)) is not None:  # the node's certificate is not the cause
        raise admin_failure
    raise ClientError(
        f"node {name} could not connect with {tls.cert if tls else 'no certificate'}: {failure}. Create its certificate in the "
        f"directory of that cluster's CA with '{command('cluster', 'certs', 'node', name)} --host ADDRESS', and give --certs",
        exit_code=ExitCode.DENIED,
    )


def _connection_failure(client: AdminClient, name: str) -> ClientError | None:
    """Return the error if `client` cannot connect, or None. A denial for lack of a grant counts as a successful connection."""
    try:
        client.grants(NODE + name)  # a node may always list its own grants, so the server logs no denial
    except ClientError as error:
        if error.errno != errno.EACCES and error.exit_code in (ExitCode.DENIED, ExitCode.UNAVAILABLE):
            return error
    return None


def _fallback_tls(node: NodeSettings) -> ClientTlsFiles | None:
    if not node.tls_ca:
        return None
    admin_files = [Path(node.tls_cert).with_name(name) for name in ("admin.crt", "admin.key")]
    cert, key = (
        admin_files if all(os.access(path, os.R_OK) for path in admin_files) else (Path(node.tls_cert), Path(node.tls_key))
    )
    return ClientTlsFiles(Path(node.tls_ca), cert, key)


def settings_from_options(node_addresses: NodeAddresses, access: NodeAccess, cluster: tuple[str, ...] = ()) -> NodeSettings:
    """Build a node's settings from the command line. Raises ClientError.

    `cluster` has the admin addresses of the servers that the node joins or mirrors, if any.
    """
    from keelfs.admin.node import node_settings
    from keelfs.config import own_certificates

    node = node_settings.complete(
        name=node_addresses.name,
        listen=node_addresses.client,
        admin=node_addresses.admin,
        peer=node_addresses.peer,
        advertise=(access.advertise_client, access.advertise_admin, access.advertise_peer),
        tls=tls_from_options(access, node_addresses.name),
        insecure=access.insecure,
    )
    if access.certs and not access.tls_cert:
        _require_certificate(Path(node.tls_cert), node_addresses.name)
    addresses = (node.listen, node.admin, node.peer)
    if node.tls is None and not node.insecure and all(parse_address(address).is_loopback for address in addresses):
        files = own_certificates.of_node(node_addresses.name, cluster)
        node = replace(node, tls_ca=files.ca, tls_cert=files.cert, tls_key=files.key)
    return node


def settings_of(data: Path, node_addresses: NodeAddresses, access: NodeAccess, source: tuple[str, ...] = ()) -> NodeSettings:
    """Return a node's settings from the command line if given, or else from its data directory. Raises ClientError."""
    from keelfs.admin.node import node_settings

    node = (
        settings_from_options(node_addresses, access, source)
        if node_addresses.name or node_addresses.client
        else node_settings.read(data)
    )
    if node is None:
        raise ClientError(f"{data} has no node.json; give --name and --listen", exit_code=ExitCode.USAGE)
    return node


def _require_certificate(path: Path, name: str) -> None:
    """Check that the node's certificate is in the directory of --certs. Raises ClientError."""
    try:
        path.stat()
    except FileNotFoundError:
        raise ClientError(
            f"{path} does not exist. Create it in the CA's directory with '{command('cluster', 'certs', 'node', name)} "
            f"--host ADDRESS', and copy {name}.crt, {name}.key and ca.crt to {path.parent}",
            exit_code=ExitCode.USAGE,
        ) from None
    except OSError:
        return  # reported when the file is read


def tls_from_options(access: NodeAccess, name: str) -> TlsFiles | None:
    """Return the node's TLS files from --certs and the --tls-* options, or None if there are none. Raises ClientError."""
    from keelfs.tls.contexts import TlsFiles

    defaults = TlsFiles.of(access.certs, name) if access.certs else TlsFiles("", "", "")
    files = TlsFiles(access.tls_ca or defaults.ca, access.tls_cert or defaults.cert, access.tls_key or defaults.key)
    is_set = [bool(path) for path in (files.ca, files.cert, files.key)]
    if any(is_set) and not all(is_set):
        raise ClientError(
            "--tls-ca, --tls-cert and --tls-key belong together: give all three, or --certs DIR", exit_code=ExitCode.USAGE
        )
    return files if all(is_set) else None
