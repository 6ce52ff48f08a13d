"""The options of a volume object. Omitted options come from the settings, as for `keelfs mount`."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, Literal, TypedDict, cast

from keelfs.api.errors import OsErrors
from keelfs.base.quantity import parse_large_size
from keelfs.client.assembly import CONSISTENCY, ClientConfig
from keelfs.client.blocks.cache_settings import SEPARATOR
from keelfs.client.group.settings import GroupSettings
from keelfs.client.session.tls import ClientTlsFiles, ConnectionSecurity
from keelfs.client.session.token_source import TokenSource
from keelfs.client.squash import WHO, Squash
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.settings import DEFAULTS, Settings, read_settings
from keelfs.objects.key_source import KeySource, forbid_core_dumps

_GROUP_TIMEOUT_S: Final = 2.0
_TLS: Final = frozenset(("tls_ca", "tls_cert", "tls_key"))
_SWITCHES: Final = frozenset(("read_only", "prefetch", "leases", "insecure", "group_encryption"))


class Options(TypedDict, total=False):
    """The keyword arguments of `Volume` and `AsyncVolume`, which match the options of `keelfs mount`.

    Sizes are bytes or text such as "10GiB". Durations are seconds or text such as "5m". Passing None is the same as omitting an
    option.
    """

    read_only: bool  # -o ro
    cache_dir: str | os.PathLike[str] | Sequence[str | os.PathLike[str]]
    cache_size: int | str
    cache_free: str
    cache_group: str  # read from this cache group, but store no blocks for it (weight 0)
    group_encryption: bool  # False is --no-group-encryption
    buffer_size: int | str
    store_timeout: float | str
    upload_limit: int | str  # bytes per second
    download_limit: int | str
    consistency: Literal["local", "session", "strong"]
    prefer_node: str
    prefetch: bool
    leases: bool  # take exclusive leases: changes return when the leader has them in memory
    tls_ca: str | os.PathLike[str]
    tls_cert: str | os.PathLike[str]
    tls_key: str | os.PathLike[str]
    insecure: bool
    token_file: str | os.PathLike[str]
    key_file: str | os.PathLike[str]
    key_command: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Config(ClientConfig):
    read_only: bool = False
    leases: bool = False
    transient: bool = False  # the session does not stay dormant after it expires
    admin: str = ""  # admin addresses, if they differ from the defaults


def config_of(url: str, options: Options) -> Config:
    """Build a client's configuration. Raises TypeError for an unknown option, and ValueError for a wrong value."""
    if unknown := options.keys() - Options.__annotations__.keys():
        raise TypeError(f"there is no option {min(unknown)!r}; the options are {', '.join(Options.__annotations__)}")
    options = cast("Options", {name: value for name, value in options.items() if value is not None})
    for name, value in options.items():
        # `_settings` would turn "false" or 0 into a string, which counts as true.
        if name in _SWITCHES and not isinstance(value, bool):
            raise ValueError(f"the option {name} must be True or False, not {value!r}")
    with OsErrors(url):
        parsed, settings = VolumeUrl.parse(url), _settings(options)
        if settings.consistency not in CONSISTENCY:
            raise ValueError(f"consistency {settings.consistency!r} is not one of {', '.join(CONSISTENCY)}")
        if settings.squash not in WHO:
            raise ValueError(f"the setting squash {settings.squash!r} is not one of {', '.join(WHO)}")
        cache = settings.cache(parse_large_size(settings.cache_size, ValueError))
        if not settings.cache_dir and not _is_writable(cache.directories[0]):
            cache = replace(cache, limit_bytes=0)
        return Config(
            url=parsed,
            cache=cache,
            group=_group(options, cache.limit_bytes),
            buffer_bytes=parse_large_size(settings.buffer_size, ValueError),
            store=settings.store_limits(),
            prefetch=options.get("prefetch", True),
            consistency=settings.consistency,
            node=settings.prefer_node,
            squash=Squash(settings.squash),
            access=_access(parsed, settings, options),
            keys=_keys(settings, options),
            read_only=options.get("read_only", False),
            leases=options.get("leases", False),
            admin=settings.admin,
        )


def _settings(options: Options) -> Settings:
    """Return the settings, overridden by `options`.

    They are reread each time, because a notebook may change its environment.
    """
    overrides = {name: value for name, value in options.items() if name in DEFAULTS}
    texts: dict[str, Any] = {name: value if isinstance(value, bool) else _text(value) for name, value in overrides.items()}
    return replace(read_settings(), **texts)


def _text(value: object) -> str:
    if isinstance(value, list | tuple):
        return SEPARATOR.join(map(_text, value))
    return os.fspath(value) if isinstance(value, os.PathLike) else str(value)


def _is_writable(directory: Path) -> bool:
    """Return whether the directory, or its nearest existing ancestor, is writable.

    The default cache directory might not be, because a container's user often has no home directory.
    """
    nearest = next(path for path in (directory, *directory.parents) if os.path.exists(path))
    return os.access(nearest, os.W_OK | os.X_OK, effective_ids=True)


def _group(options: Options, cache_bytes: int) -> GroupSettings | None:
    """Return the cache group's settings, if any. The weight is 0, because processes are too short-lived to own blocks."""
    name, is_encrypted = options.get("cache_group", ""), options.get("group_encryption", True)
    return GroupSettings.from_options(name, 0, "", _GROUP_TIMEOUT_S, cache_bytes, is_encrypted=is_encrypted) if name else None


def _access(url: VolumeUrl, settings: Settings, options: Options) -> ConnectionSecurity:
    has_tls_options = options.keys() & _TLS
    files = (
        ClientTlsFiles.from_options(settings.tls_ca, settings.tls_cert, settings.tls_key)
        if has_tls_options
        else settings.tls_files(url.addresses)
    )
    token = TokenSource.of_file(Path(options["token_file"])) if "token_file" in options else settings.token()
    if files is not None and token is not None:
        files = ClientTlsFiles(files.ca)
    return ConnectionSecurity(None if files is None else files.context(), settings.insecure, token)


def _keys(settings: Settings, options: Options) -> KeySource | None:
    file, command = options.get("key_file", ""), options.get("key_command", "")
    if not options.keys() & {"key_file", "key_command"}:
        return settings.key_source()
    if bool(file) == bool(command):
        raise ValueError("give either key_file or key_command, and not an empty one")
    forbid_core_dumps()
    return KeySource(os.path.abspath(file) if file else "", command)
