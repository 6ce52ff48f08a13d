"""How a command reaches a cluster: the options `--tls-ca`, `--tls-cert`, `--tls-key` and `--insecure`, which every command that
asks a server has, and which count more than the site's settings of the same names.

They are put where the settings look first, in the environment, before the settings are read; a child inherits them so. They
name files, and hold no secrets. Only the token from `--token-fd` is one; other users cannot read the environment.
"""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Callable, Sequence
from dataclasses import MISSING, fields, is_dataclass
from typing import Annotated, Any, Final, get_type_hints

import typer

from keelfs.client.session.token_source import read_token
from keelfs.config.settings import TOKEN_VARIABLE, settings
from keelfs.objects.key_source import KEY_VARIABLE
from keelfs.objects.volume_settings import DataAccess, Durability

ServerArgument = Annotated[
    str,
    typer.Argument(help="A node: keel:// URL, host:port, or a path on a mount. Default: the configured server."),
]
AdminOption = Annotated[str, typer.Option("--admin", help="Administration address, if it is not the server's port + 1.")]
DataAccessOption = Annotated[
    DataAccess | None, typer.Option(help="How mounts reach an s3:// store: with their own keys, or with URLs from the server.")
]
DurabilityOption = Annotated[
    Durability | None, typer.Option(help="Impose this mount option on all mounts; async = each mount chooses.")
]
MetricsOption = Annotated[
    str, typer.Option(metavar="HOST:PORT", help="Serve Prometheus metrics at this address, without TLS.", show_default="off")
]
DashboardOption = Annotated[bool, typer.Option("--dashboard", help="Serve the dashboard on the admin port.")]
JsonOption = Annotated[bool, typer.Option("--json", help="Write JSON.")]
_TokenFile = Annotated[str, typer.Option(help="File with a token, which replaces the client certificate.")]
_TokenFd = Annotated[int, typer.Option(help="Read the token from this file descriptor; -1 = none.", max=2**31 - 1)]
_KeyFile = Annotated[str | None, typer.Option(metavar="FILE", help="File with the key of an encrypted volume.")]
_KeyCommand = Annotated[
    str | None, typer.Option(metavar="COMMAND", help="Shell command that prints that key, such as a call to a key service.")
]
_OPTIONS: Final = {
    "tls_ca": Annotated[str, typer.Option("--tls-ca", help="Certificate of the cluster's CA.")],
    "tls_cert": Annotated[str, typer.Option("--tls-cert", help="Certificate of this client.")],
    "tls_key": Annotated[str, typer.Option("--tls-key", help="Private key of this client.")],
    "insecure": Annotated[
        bool,
        typer.Option(
            "--insecure",
            help="Connect to other machines without TLS. Anyone on the network path can read and change everything.",
        ),
    ],
}


def reaching(command: Callable[..., None]) -> Callable[..., None]:
    """Add the connection options to a command."""

    @functools.wraps(command)
    def run(**given: Any) -> None:
        for name in _OPTIONS:
            value = given.pop(name)
            if value:
                os.environ[f"KEELFS_{name.upper()}"] = "true" if value is True else os.path.abspath(value)
                settings.cache_clear()
        command(**given)

    own = inspect.signature(command, eval_str=True).parameters.values()
    added = [option_of(name, option, False if name == "insecure" else "") for name, option in _OPTIONS.items()]
    return with_parameters(run, [*own, *added])


def with_token(command: Callable[..., None]) -> Callable[..., None]:
    """Add the token options to a command that needs only the client port."""

    @functools.wraps(command)
    def run(token_file: str, token_fd: int, **given: Any) -> None:
        if token_file and token_fd >= 0:
            raise typer.BadParameter("give --token-file or --token-fd, not both")
        if token_fd >= 0:
            os.environ[TOKEN_VARIABLE] = read_token(token_fd)
        elif token_file:
            os.environ.pop(TOKEN_VARIABLE, None)
            os.environ["KEELFS_TOKEN_FILE"] = os.path.abspath(token_file)
            settings.cache_clear()
        command(**given)

    own = inspect.signature(command, eval_str=True).parameters.values()
    return with_parameters(run, [*own, option_of("token_file", _TokenFile, ""), option_of("token_fd", _TokenFd, -1)])


def with_key(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that say where the key of an encrypted volume comes from."""

    @functools.wraps(command)
    def run(key_file: str | None, key_command: str | None, **given: Any) -> None:
        if "" in (key_file, key_command):  # an unset shell variable must not create a plain volume
            raise typer.BadParameter("--key-file or --key-command is empty; give it a value, or leave it out")
        if key_file and key_command:
            raise typer.BadParameter("give --key-file or --key-command, not both")
        if key_file or key_command:
            os.environ.pop(KEY_VARIABLE, None)
            os.environ["KEELFS_KEY_FILE"] = os.path.abspath(key_file) if key_file else ""
            os.environ["KEELFS_KEY_COMMAND"] = key_command or ""
            settings.cache_clear()
        command(**given)

    own = inspect.signature(command, eval_str=True).parameters.values()
    return with_parameters(run, [*own, option_of("key_file", _KeyFile, None), option_of("key_command", _KeyCommand, None)])


class ReachingCommands(typer.Typer):
    """A group of commands that all have the connection options."""

    def command(self, *names: Any, **settings: Any) -> Callable[[Any], Any]:
        add = super().command(*names, **settings)
        return lambda command: add(reaching(command))


def option_of(name: str, option: Any, default: object) -> inspect.Parameter:
    """A parameter of a command that only an option can give."""
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=option)


def grouped(function: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options that are the fields of its parameters' dataclasses. Fields have the default that the parameter
    has, or else their own; without either the option is required."""
    own = inspect.signature(function, eval_str=True).parameters
    groups: dict[str, Any] = {name: one.annotation for name, one in own.items() if is_dataclass(one.annotation)}

    @functools.wraps(function)
    def run(**given: Any) -> None:
        for name, group in groups.items():
            given[name] = group(**{field.name: given.pop(field.name) for field in fields(group)})
        function(**given)

    parameters = []
    for parameter in own.values():
        if parameter.name not in groups:
            parameters.append(parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY))
            continue
        options = get_type_hints(groups[parameter.name], include_extras=True)
        for field in fields(groups[parameter.name]):
            default = getattr(parameter.default, field.name, field.default)
            unset = inspect.Parameter.empty if default is MISSING else default
            parameters.append(option_of(field.name, options[field.name], unset))
    return with_parameters(run, parameters)


def with_parameters(run: Callable[..., None], parameters: Sequence[inspect.Parameter]) -> Callable[..., None]:
    """Let typer see these parameters instead of those of the command that `run` wraps."""
    del run.__wrapped__  # type: ignore[attr-defined]  # typer would look there, and at names that only its module knows
    run.__annotations__ = {}
    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    return run
