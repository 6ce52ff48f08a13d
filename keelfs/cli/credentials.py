"""The options for a command's credentials and keys. They override the site's settings of the same names."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

import typer


def _require_values(options: dict[str, str | None]) -> None:
    """An unset shell variable must not create an unencrypted volume, or select credentials with more rights."""
    for name, value in options.items():
        if value == "":
            raise typer.BadParameter(f"--{name.replace('_', '-')} is empty; give it a value, or leave it out")


@dataclass(frozen=True, slots=True)
class TlsOptions:
    """The options of every command that connects to a server."""

    heading: ClassVar[str] = "Connection"

    tls_ca: Annotated[str | None, typer.Option(metavar="FILE", help="Certificate of the cluster's CA.")] = None
    tls_cert: Annotated[str | None, typer.Option(metavar="FILE", help="Certificate of this client.")] = None
    tls_key: Annotated[str | None, typer.Option(metavar="FILE", help="Private key of this client.")] = None
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure",
            help="Connect to other machines without TLS. Anyone on the network path can read and change everything.",
        ),
    ] = False

    def overrides(self) -> dict[str, Any]:
        files = {"tls_ca": self.tls_ca, "tls_cert": self.tls_cert, "tls_key": self.tls_key}
        _require_values(files)
        overrides: dict[str, Any] = {name: os.path.abspath(file) for name, file in files.items() if file}
        return overrides | {"insecure": True} if self.insecure else overrides


@dataclass(frozen=True, slots=True)
class TokenOptions:
    """The options of commands that need only the client port."""

    heading: ClassVar[str] = "Token"

    token_file: Annotated[
        str | None, typer.Option(metavar="FILE", help="File with a token, which replaces the client certificate.")
    ] = None
    token_fd: Annotated[int, typer.Option(help="Read the token from this file descriptor; -1 = none.", max=2**31 - 1)] = -1

    def overrides(self) -> dict[str, Any]:
        from keelfs.client.session.token_source import read_token

        _require_values({"token_file": self.token_file})
        if self.token_file and self.token_fd >= 0:
            raise typer.BadParameter("give --token-file or --token-fd, not both")
        if self.token_fd >= 0:
            return {"token": read_token(self.token_fd)}
        return {"token_file": os.path.abspath(self.token_file)} if self.token_file else {}


@dataclass(frozen=True, slots=True)
class KeyOptions:
    """The options of commands that read or write the data of an encrypted volume."""

    heading: ClassVar[str] = "Encryption"

    key_file: Annotated[str | None, typer.Option(metavar="FILE", help="File with the key of an encrypted volume.")] = None
    key_command: Annotated[
        str | None, typer.Option(metavar="COMMAND", help="Shell command that prints that key, such as a call to a key service.")
    ] = None

    def overrides(self) -> dict[str, Any]:
        _require_values({"key_file": self.key_file, "key_command": self.key_command})
        if self.key_file and self.key_command:
            raise typer.BadParameter("give --key-file or --key-command, not both")
        if self.key_file:
            return {"key_file": os.path.abspath(self.key_file), "key_command": ""}
        return {"key_file": "", "key_command": self.key_command} if self.key_command else {}
