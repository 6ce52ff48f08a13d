"""`keelfs cluster certs make|init|node|client|renew|add-ca|reissue|drop-ca|show`."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keelfs.base.console import emit_json, emit_table, say
from keelfs.base.printable import quoted

if TYPE_CHECKING:
    from keelfs.tls.certificates import Description


DirectoryOption = Annotated[Path, typer.Option("--dir", help="Directory of the CA, where the new files are written.")]
HostOption = Annotated[
    list[str],
    typer.Option("--host", metavar="ADDR", help="Host name or IP address of the node, without a port. May be repeated."),
]
DaysOption = Annotated[int, typer.Option(min=1, max=36500, help="Days until expiry; at most as long as the CA.")]
CaArgument = Annotated[Path, typer.Argument(metavar="DIR", help="Directory of the CA and the certificates.")]
DAYS = 1826


def make(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory for the files; created if missing.")],
    nodes: Annotated[str, typer.Option(metavar="NAME,...", help="Names of the nodes, separated by commas.")] = "n1,n2,n3",
    host: HostOption = ["127.0.0.1"],  # noqa: B006  # typer reads the default and copies it
    clients: Annotated[str, typer.Option(help="Names of the clients, separated by commas.")] = "admin",
    days: DaysOption = DAYS,
) -> None:
    """Create a CA and the certificates of nodes and clients in one step."""
    from keelfs.tls.certificates import make_all

    paths = make_all(directory, _names(nodes), _names(",".join(host)), _names(clients), days=days)
    for path in paths:
        _report_created(path)


def init(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory for ca.crt and ca.key; created if missing.")],
    days: Annotated[int, typer.Option(min=1, max=36500, help="Days until expiry.")] = 3652,
) -> None:
    """Create the CA of a cluster. Keep ca.key off the nodes: it can admit anyone to the cluster."""
    from keelfs.tls.certificates import make_ca

    _report_created(make_ca(directory, days=days))


def node(
    name: Annotated[str, typer.Argument(help="Name of the node in the cluster.")],
    host: HostOption,
    directory: DirectoryOption = Path(),
    days: DaysOption = DAYS,
) -> None:
    """Create the certificate of a node. Copy it, its key and ca.crt to the node."""
    from keelfs.tls.certificates import make_node

    _report_created(make_node(directory, name, _names(",".join(host)), days=days))


def client(
    name: Annotated[str, typer.Argument(help="Name of the client, such as a machine or a person.")],
    directory: DirectoryOption = Path(),
    days: DaysOption = DAYS,
) -> None:
    """Create a client certificate, for mounts and administration."""
    from keelfs.tls.certificates import make_client

    _report_created(make_client(directory, name, days=days))
    if name != "admin":  # the first administrator
        say(f"it allows nothing until {name} has a grant: keelfs grant add {name} keel://HOST/VOLUME[/DIRECTORY]")


def renew(
    paths: Annotated[
        list[Path], typer.Argument(metavar="FILE...", help="Certificates of nodes or clients, in the directory of the CA.")
    ],
    host: Annotated[
        list[str] | None,
        typer.Option("--host", metavar="ADDR", help="An additional host name or IP address of the node. May be repeated."),
    ] = None,
    days: DaysOption = DAYS,
) -> None:
    """Replace certificates and keys with new ones for the same names. Then copy them to where the old ones are used. Running
    servers and mounts reload them."""
    from keelfs.tls.certificates import renew

    for path in paths:
        renew(path, hosts=_names(",".join(host or ())), days=days)
        say(f"renewed {path} and {path.with_suffix('.key').name}")


def add_ca(
    directory: CaArgument,
    days: Annotated[int, typer.Option(min=1, max=36500, help="Days until expiry.")] = 3652,
    key_lost: Annotated[
        bool, typer.Option("--key-lost", help="The old CA's key is lost. DIR needs ca.crt and each NAME.crt, but no keys.")
    ] = False,
) -> None:
    """Replace the CA, step 1: trust a new CA beside the old one."""
    from keelfs.tls import ca_rotation

    name = ca_rotation.add_ca(directory, days=days, is_key_lost=key_lost)
    say(f"{directory / 'ca.crt'} holds the old CA and the new one, {name}")
    say("next: copy ca.crt to every node, mirror and client; 'keelfs status' shows which nodes trust the new CA")
    say(f"then run: keelfs cluster certs reissue {quoted(directory)}")


def reissue(directory: CaArgument, days: DaysOption = DAYS) -> None:
    """Replace the CA, step 2: renew all certificates with the new CA."""
    from keelfs.tls import ca_rotation

    for path in ca_rotation.reissue(directory, days=days):
        say(f"renewed {path} and {path.with_suffix('.key').name}")
    say("next: copy each NAME.crt and NAME.key to its node or client, and create new tokens")
    say(f"when 'keelfs status' shows that nothing uses the old CA, run: keelfs cluster certs drop-ca {quoted(directory)}")


def drop_ca(directory: CaArgument) -> None:
    """Replace the CA, step 3: stop trusting the old CA."""
    from keelfs.tls import ca_rotation

    name = ca_rotation.drop_ca(directory)
    say(f"removed {name} from {directory / 'ca.crt'}" if name else f"{directory / 'ca.crt'} holds no CA that was replaced")
    say("next: copy ca.crt to every node, mirror and client; the nodes then close all connections that use the old CA")


def show(
    path: Annotated[Path, typer.Argument(help="Certificate file, or a directory of them.")] = Path(),
    as_json: Annotated[bool, typer.Option("--json", help="Write JSON.")] = False,
) -> None:
    """Show the names and expiry dates of certificates."""
    from keelfs.tls.certificates import describe_all

    certificates = describe_all(path)
    now = time.time()
    if as_json:
        emit_json([_as_json(certificate, now) for certificate in certificates])
        return
    emit_table(
        "",
        ("file", "for", "name", "addresses", "valid until", ""),
        (
            (
                Path(cert.path).name,
                cert.kind,
                cert.name,
                ", ".join(cert.hosts),
                f"{cert.not_after:%Y-%m-%d %H:%M} UTC",
                _validity_text(cert, now),
            )
            for cert in certificates
        ),
    )


def _names(text: str) -> list[str]:
    return [name for name in (part.strip() for part in text.split(",")) if name]


def _report_created(path: Path) -> None:
    say(f"made {path} and {path.with_suffix('.key').name}")


def _as_json(certificate: Description, now: float) -> dict[str, Any]:
    """Return a certificate as JSON (schema in docs/reference/json.md)."""
    return {
        "path": certificate.path,
        "kind": certificate.kind,
        "name": certificate.name,
        "hosts": list(certificate.hosts),
        "serial": certificate.serial,
        "issuer": certificate.issuer,
        "not_before_ns": int(certificate.not_before.timestamp()) * 10**9,
        "not_after_ns": int(certificate.not_after.timestamp()) * 10**9,
        "valid": _validity_text(certificate, now) not in ("expired", "not valid yet"),
    }


def _validity_text(certificate: Description, now: float) -> str:
    remaining_s = certificate.not_after.timestamp() - now
    if remaining_s < 0:
        return "expired"
    if certificate.not_before.timestamp() > now:
        return "not valid yet"
    return f"{remaining_s / 86400:.0f} days left"
