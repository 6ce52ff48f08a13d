"""Probes whether a mount without options would accept this user's settings."""

from __future__ import annotations

import os

from keelfs.admin.doctor import facts
from keelfs.base.errors import ClientError
from keelfs.base.log import LEVELS
from keelfs.base.quantity import parse_duration, parse_large_size
from keelfs.client.assembly import CONSISTENCY
from keelfs.client.blocks.cache_settings import parse_directories, parse_free_share
from keelfs.client.squash import WHO
from keelfs.config.settings import Settings, config_file, error_for, settings
from keelfs.fuseclient.mount import DRIVERS


def check() -> facts.MountSettings:
    try:
        _require_valid(site := settings())
        _require_cache_directory(site)
    except ClientError as error:
        file = config_file()
        return facts.MountSettings(str(error), f"{file} or in its variable" if file else "its variable")
    return facts.MountSettings()


def _require_valid(site: Settings) -> None:
    site.store_limits()
    parse_free_share(site.cache_free)
    for name in ("cache_size", "buffer_size", "passthrough"):
        parse_large_size(getattr(site, name), error_for(name))
    for name in ("attr_cache", "entry_cache"):
        parse_duration(getattr(site, name), error_for(name))
    for name, choices in (("consistency", CONSISTENCY), ("squash", WHO), ("driver", DRIVERS), ("log_level", LEVELS)):
        if (value := getattr(site, name)) not in choices:
            raise error_for(name)(f"{value!r} is not one of {', '.join(choices)}")


def _require_cache_directory(site: Settings) -> None:
    """A mount needs one of the directories, and creates it if it is missing. This creates nothing."""
    if site.cache_dir and parse_large_size(site.cache_size):
        existing = [next(filter(os.path.exists, (path, *path.parents))) for path in parse_directories(site.cache_dir)]
        if not any(os.path.isdir(path) and os.access(path, os.W_OK | os.X_OK) for path in existing):
            raise error_for("cache_dir")(f"{existing[0]} is not a directory that this user may write to")
