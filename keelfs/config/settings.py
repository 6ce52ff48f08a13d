"""Defaults of the command line that a site may set: flag > environment > file > built-in default.

Environment: KEELFS_<NAME>, for example KEELFS_CACHE_SIZE=50GiB. File: TOML, at $KEELFS_CONFIG, else
~/.config/keelfs/keelfs.toml, else /etc/keelfs/keelfs.toml; its keys are the names below.

Every command reads them, so this module uses no library: importing pydantic-settings would slow down each command noticeably.
"""

from __future__ import annotations

import os
import tomllib
from dataclasses import dataclass, fields
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.quantity import parse_duration, parse_large_size
from keelfs.base.spelling import require_spelled_variables
from keelfs.base.text_files import MalformedText, read_text
from keelfs.client.blocks.cache_settings import CacheSettings, parse_directories, parse_free_share
from keelfs.client.session.tls import ClientTlsFiles, ConnectionSecurity
from keelfs.client.session.token_source import TOKEN_VARIABLE, TokenSource, token_in
from keelfs.config import own_certificates
from keelfs.config.cache_dir import ROOT_CACHE_DIR, default_cache_dir
from keelfs.config.user_home import user_home
from keelfs.objects.key_source import KEY_VARIABLE, KeySource, forbid_core_dumps

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from keelfs.client.blocks.settings import StoreLimits
    from keelfs.client.volume_url import Address

#: The settings from command-line options, by name. "token" holds the token itself, from --token-fd.
_overrides: Final[dict[str, Any]] = {}


def config_file() -> Path | None:
    """Return the configuration file in effect, or None."""
    explicit_path = os.environ.get("KEELFS_CONFIG")
    if explicit_path:
        return Path(os.path.expanduser(explicit_path))
    for candidate in (user_home() / ".config/keelfs/keelfs.toml", Path("/etc/keelfs/keelfs.toml")):
        if os.path.isfile(candidate):  # also False if the home directory is inaccessible
            return candidate
    return None


@dataclass(frozen=True, slots=True)
class Settings:
    """The site's settings. Values other than switches are text as on the command line; the command that uses one parses it."""

    listen: str = "127.0.0.1:7420"
    admin: str = ""  # if empty, the port of `listen` or of the URL, plus one
    session_ttl: str = "60s"
    delete_delay: str = "30s"
    max_sessions: str = "16384"
    cache_dir: str = ""  # empty: see cache_dir.py
    cache_size: str = "10GiB"
    cache_free: str = "17%"  # the kubelet evicts pods below 15%
    buffer_size: str = "300MiB"
    store_timeout: str = "10m"
    upload_limit: str = "0"  # bytes per second
    download_limit: str = "0"
    passthrough: str = "0"
    attr_cache: str = "1s"
    entry_cache: str = "1s"
    consistency: str = "session"
    prefer_node: str = "auto"  # or "leader", or the address of a node
    squash: str = "none"
    driver: str = "kernel"
    takeover: bool = False  # give each mount a holder, so that it can be taken over
    default_durability: str = "async"  # of new volumes
    tls_ca: str = ""  # PEM files of the cluster's CA and this client's certificate and key; without them, TLS is off
    tls_cert: str = ""
    tls_key: str = ""
    insecure: bool = False  # allow unencrypted connections to other machines
    token_file: str | None = None  # a token instead of the certificate; KEELFS_TOKEN may hold the token itself
    key_file: str | None = None  # the key of an encrypted volume; KEELFS_KEY may hold the key itself
    # A command that prints the key. For `key_file` and `key_command`, None means no key, and "" is an error.
    key_command: str | None = None
    recovery_dir: str = ""  # holds the recovery keys of backups; by default ~/.config/keelfs/recovery
    statistics: bool = True  # servers and mounts count their operations, and mounts report them
    log_level: str = "info"
    log_format: str = "console"

    def cache(self, limit_bytes: int) -> CacheSettings:
        """Build the cache's settings. Raises ClientError.

        The caller parses `cache_size` into `limit_bytes`, so that it can choose the type of a parse error.
        """
        if self.cache_dir:
            directories = parse_directories(self.cache_dir)
        elif (default := default_cache_dir()) is not None:
            directories = (default,)
        else:
            if limit_bytes:
                from keelfs.base.log import get_logger  # imported late, because it is slow

                get_logger(__name__).warning("no local disk was found, so the block cache is off; name one with --cache-dir")
            directories, limit_bytes = (ROOT_CACHE_DIR,), 0
        is_private = not self.cache_dir and directories != (ROOT_CACHE_DIR,)
        return CacheSettings(directories, limit_bytes, parse_free_share(self.cache_free), is_private)

    def store_limits(self) -> StoreLimits:
        """Parse the store's timeout and rate limits. Raises ClientError."""
        from keelfs.client.blocks.settings import StoreLimits  # imported late, because few commands need it

        if not (timeout_s := parse_duration(self.store_timeout, error_for("store_timeout"))):
            raise error_for("store_timeout")("it must be above 0; write for example 30s or 10m")

        def rate(name: str, text: str) -> int:
            return parse_large_size(text, error_for(name))

        return StoreLimits(timeout_s, rate("upload_limit", self.upload_limit), rate("download_limit", self.download_limit))

    def tls_files(self, servers: Iterable[Address | str]) -> ClientTlsFiles | None:
        """Return the TLS files for the servers at these host:port addresses. Raises ClientError for inconsistent settings.

        Options and environment variables take precedence. Next come the certificates that a server on this machine has recorded
        for its user, and last the configuration file.
        """
        configured = ClientTlsFiles.from_options(self.tls_ca, self.tls_cert, self.tls_key)
        # An empty variable counts too: the recorded certificate is an administrator's.
        if any(name in _overrides or _variable(name) in os.environ for name in ("tls_ca", "tls_cert", "tls_key")):
            return configured
        return own_certificates.remembered(map(str, servers)) or configured

    def access(self, servers: Iterable[Address | str]) -> ConnectionSecurity:
        """Return the TLS context and token for connections to these servers. Raises ClientError if their files are unusable."""
        files, token = self.tls_files(servers), self.token()
        if files is not None and token is not None:
            files = ClientTlsFiles(files.ca)
        return ConnectionSecurity(files.context() if files is not None else None, self.insecure, token)

    def token(self) -> TokenSource | None:
        """Return the token for the client port, or None. Raises ClientError.

        An empty setting is an error, because a failed `KEELFS_TOKEN=$(...)` must not fall back to a certificate with more
        rights.
        """
        if "token" in _overrides:
            return TokenSource(_overrides["token"])
        if TOKEN_VARIABLE in os.environ and "token_file" not in _overrides:
            return TokenSource(token_in(os.fsencode(os.environ[TOKEN_VARIABLE]), TOKEN_VARIABLE), is_variable=True)
        if self.token_file == "":
            raise _empty("token_file")
        return TokenSource.of_file(Path(self.token_file)) if self.token_file else None

    def has_token(self) -> bool:
        """Return whether a token is configured, without reading any file."""
        return self.token_file is not None or "token" in _overrides or TOKEN_VARIABLE in os.environ

    def key_source(self) -> KeySource | None:
        """Return the source of an encrypted volume's key, or None. If there is one, disable core dumps.

        Raises ClientError for an empty setting, because an unset shell variable must not create an unencrypted volume.
        """
        if KEY_VARIABLE in os.environ and "key_file" not in _overrides:
            source = KeySource(text=os.fsencode(os.environ[KEY_VARIABLE]), is_variable=True)
        elif self.key_file or self.key_command:
            source = KeySource(os.path.abspath(self.key_file) if self.key_file else "", self.key_command or "")
        elif empty := [name for name in ("key_command", "key_file") if getattr(self, name) is not None]:
            raise _empty(empty[0])
        else:
            return None
        forbid_core_dumps()
        return source


DEFAULTS: Final = {field.name: field.default for field in fields(Settings)}
_PATHS: Final = ("cache_dir", "tls_ca", "tls_cert", "tls_key", "token_file", "key_file", "recovery_dir")
_CHOICES: Final = ("consistency", "prefer_node", "squash", "driver", "default_durability", "log_level", "log_format")
_SWITCH: Final = dict.fromkeys(("1", "true", "t", "yes", "y", "on"), True) | dict.fromkeys(
    ("0", "false", "f", "no", "n", "off"), False
)


def read_settings() -> Settings:
    """Read the current settings. Raises ClientError if the file or a variable is invalid."""
    raw_settings: dict[str, tuple[object, object]] = {}  # (value, origin) by name
    require_spelled_variables(os.environ)
    if (path := config_file()) is not None:
        raw_settings |= {name.lower().replace("-", "_"): (value, path) for name, value in _read_file(path).items()}
    raw_settings |= {name: (os.environ[variable], variable) for name in DEFAULTS if (variable := _variable(name)) in os.environ}
    raw_settings |= {name: (value, "options") for name, value in _overrides.items() if name != "token"}
    values = {name: _checked(name, *value_and_origin) for name, value_and_origin in raw_settings.items()}
    # Make the paths absolute, because a mount changes its working directory.
    files = {name: os.path.abspath(values[name]) for name in ("tls_ca", "tls_cert", "tls_key") if values.get(name)}
    return Settings(**values | files)


#: A cached `read_settings`.
settings: Final = lru_cache(maxsize=1)(read_settings)


def _variable(name: str) -> str:
    return f"KEELFS_{name.upper()}"


def error_for(name: str) -> Callable[[str], ClientError]:
    """Return the `error` for a parser that reads the setting `name`."""
    return lambda reason: ClientError(f"{name}: {reason}", exit_code=ExitCode.USAGE)


def _empty(name: str) -> ClientError:
    reason = f"{_variable(name)}, or {name} in the configuration file, is empty; give it a value, or remove it"
    return ClientError(reason, exit_code=ExitCode.USAGE)


def _read_file(path: Path) -> dict[str, Any]:
    if not path.is_file():
        reason = "is not a file" if path.exists() else "does not exist"
        raise ClientError(f"KEELFS_CONFIG names {path}, which {reason}", exit_code=ExitCode.USAGE)
    try:
        return tomllib.loads(read_text(path))
    except MalformedText as error:
        raise ClientError(f"cannot read {path}: {error.strerror}", exit_code=ExitCode.USAGE) from error
    except tomllib.TOMLDecodeError as error:
        reason = f'{path} is not valid TOML: {error}; write values in quotes, as in cache_size = "10GiB"'
        raise ClientError(reason, exit_code=ExitCode.USAGE) from error


def _checked(name: str, value: object, origin: object) -> Any:
    if isinstance(value, dict):
        reason = "the file has no sections; remove this heading"
    elif name not in DEFAULTS:
        reason = "there is no such setting; correct its name, or remove it"
    elif isinstance(DEFAULTS[name], bool):
        if (switch := _SWITCH.get(str(value).strip().lower())) is not None:
            return switch
        reason = "write true or false"
    elif name in _PATHS and isinstance(value, str):
        # No shell has seen a path in the file, or in a unit's variable. parse_directories expands each of the cache's.
        if not value.startswith("$"):
            return value if name == "cache_dir" else os.path.expanduser(value)
        reason = "variables are not expanded here; write the whole path, or begin it with ~"
    elif isinstance(value, str):
        return value.strip().lower() if name in _CHOICES else value
    elif type(value) is int and name not in (*_PATHS, *_CHOICES):
        return str(value)
    else:
        reason = "write the value in quotes"
    raise ClientError(f"the configuration is wrong ({origin}): {name}: {reason}", exit_code=ExitCode.USAGE)


def override(values: Mapping[str, Any]) -> None:
    """Let a command's options take priority over the environment and the file, in this process."""
    _overrides.clear()
    _overrides.update(values)
    settings.cache_clear()


def overriding_environment() -> dict[str, str | None]:
    """Return the command's overrides as environment variables for a child command. None unsets a variable.

    They are kept off the child's command line, which other users can read, because a key command may contain a password.
    """
    variables: dict[str, str | None] = {_variable(name): str(value) for name, value in _overrides.items()}
    outranked = {"key_file": KEY_VARIABLE, "token_file": TOKEN_VARIABLE}
    return variables | {variable: None for name, variable in outranked.items() if name in _overrides}


def token_environment() -> dict[str, str]:
    """Return the environment that passes the token of --token-fd to a child.

    The descriptor has already been consumed, and a command line would be readable by other users.
    """
    return {TOKEN_VARIABLE: _overrides["token"]} if "token" in _overrides else {}
