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

from keelfs.admin_client import AdminClient
from keelfs.base.console import command
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.session.tls import ClientTlsFiles as ClientTlsFiles
from keelfs.client.volume_url import parse_address
from keelfs.config.settings import settings
from keelfs.config.target import server_admin_addresses
from keelfs.core.access.grant import NODE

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
    """The options for how others reach that node."""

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
def asked_as(made: NodeSettings, server: str, admin_at: str) -> Iterator[AdminClient]:
    """Yield a client as `asked` does. Without a configured certificate, use admin.crt beside the node's, or else the node's.
    Raises ClientError, also if the node itself could not connect."""
    addresses = server_admin_addresses(server, admin_at)
    tls = settings().tls_files(addresses) or _beside_node(made)
    try:
        with contextlib.closing(AdminClient(addresses, tls=tls, insecure=made.insecure or settings().insecure)) as client:
            if tls != (own := ClientTlsFiles.given(made.tls_ca, made.tls_cert, made.tls_key)):
                _require_trust(client, made.name, own)
            yield client
    except ClientError as error:
        if error.errno != errno.EACCES:
            raise
        raise ClientError(
            f"{error}\nRun as an administrator: set KEELFS_TLS_CA, KEELFS_TLS_CERT and KEELFS_TLS_KEY. To create a mirror, "
            f"it is enough that an administrator runs: keelfs grant add node:{made.name} SOURCE --role mirror",
            exit_code=error.exit_code,
        ) from error


def _require_trust(client: AdminClient, name: str, own: ClientTlsFiles | None) -> None:
    """Connect as the node will. Otherwise the command would succeed with the administrator's certificate, and the node would
    fail when it starts. Raises ClientError."""
    with contextlib.closing(AdminClient(client.addresses, tls=own, insecure=own is None)) as node:
        failure = _connection_failure(node, name)
    if failure is None:
        return
    if (general := _connection_failure(client, name)) is not None:  # the node's certificate is not the cause
        raise general
    raise ClientError(
        f"node {name} could not connect with {own.cert if own else 'no certificate'}: {failure}. Create its certificate in the "
        f"directory of that cluster's CA with '{command('cluster', 'certs', 'node', name)} --host ADDRESS', and give --certs",
        exit_code=ExitCode.DENIED,
    )


def _connection_failure(client: AdminClient, name: str) -> ClientError | None:
    """Why the cluster does not answer this client. A refusal of the call is an answer."""
    try:
        client.grants(NODE + name)  # a node needs no grant to ask for its own, so the server logs no refusal
    except ClientError as error:
        if error.errno != errno.EACCES and error.exit_code in (ExitCode.DENIED, ExitCode.UNAVAILABLE):
            return error
    return None


def _beside_node(made: NodeSettings) -> ClientTlsFiles | None:
    if not made.tls_ca:
        return None
    of_admin = [Path(made.tls_cert).with_name(name) for name in ("admin.crt", "admin.key")]
    cert, key = of_admin if all(os.access(path, os.R_OK) for path in of_admin) else (Path(made.tls_cert), Path(made.tls_key))
    return ClientTlsFiles(Path(made.tls_ca), cert, key)


def settings_given(at: NodeAddresses, access: NodeAccess, cluster: tuple[str, ...] = ()) -> NodeSettings:
    """A node's settings from the command line. `cluster`: the admin addresses of the servers that it joins or mirrors, if any.
    Raises ClientError."""
    from keelfs.admin.node import node_settings
    from keelfs.config import own_certificates

    made = node_settings.complete(
        name=at.name,
        listen=at.client,
        admin=at.admin,
        peer=at.peer,
        advertise=(access.advertise_client, access.advertise_admin, access.advertise_peer),
        tls=tls_given(access, at.name),
        insecure=access.insecure,
    )
    if access.certs and not access.tls_cert:
        _require_certificate(Path(made.tls_cert), at.name)
    addresses = (made.listen, made.admin, made.peer)
    if made.tls is None and not made.insecure and all(parse_address(one).is_loopback for one in addresses):
        files = own_certificates.of_node(at.name, cluster)
        made = replace(made, tls_ca=files.ca, tls_cert=files.cert, tls_key=files.key)
    return made


def settings_of(data: Path, at: NodeAddresses, access: NodeAccess, source: tuple[str, ...] = ()) -> NodeSettings:
    """The settings that were given, or else those in the directory. Raises ClientError."""
    from keelfs.admin.node import node_settings

    known = settings_given(at, access, source) if at.name or at.client else node_settings.read(data)
    if known is None:
        raise ClientError(f"{data} has no node.json; give --name and --listen", exit_code=ExitCode.USAGE)
    return known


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


def tls_given(access: NodeAccess, name: str) -> TlsFiles | None:
    """The files of --certs, or those that were given one by one; None without either. Raises ClientError."""
    from keelfs.tls.contexts import TlsFiles

    usual = TlsFiles.of(access.certs, name) if access.certs else TlsFiles("", "", "")
    files = TlsFiles(access.tls_ca or usual.ca, access.tls_cert or usual.cert, access.tls_key or usual.key)
    given = [bool(path) for path in (files.ca, files.cert, files.key)]
    if any(given) and not all(given):
        raise ClientError(
            "--tls-ca, --tls-cert and --tls-key belong together: give all three, or --certs DIR", exit_code=ExitCode.USAGE
        )
    return files if all(given) else None
