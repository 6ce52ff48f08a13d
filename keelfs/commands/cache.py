"""`keelfs cache`."""

from __future__ import annotations

from typing import Annotated

import typer

from fuseclient.errors import ClientError
from fuseclient.group.settings import GroupSettings
from fuseclient.volume_url import VolumeUrl
from keelfs.background import Ready
from keelfs.commands.mount import (
    GROUP_TIMEOUT,
    CacheDirOption,
    GroupListenOption,
    GroupTimeoutOption,
    GroupWeightOption,
    cache_directory,
    reporting,
)
from keelfs.exit_codes import ExitCode
from keelfs.logs import configure_logs
from keelfs.quantity import parse_duration, parse_size
from keelfs.settings import settings


def cache(
    url: Annotated[str, typer.Argument(metavar="URL", help="keel://host[:port]/volume[/subdir]")],
    cache_group: Annotated[str, typer.Option(metavar="NAME", help="The group to serve.")],
    cache_dir: CacheDirOption = "",
    cache_size: Annotated[str, typer.Option(help="Largest size of the block cache.", show_default="10GiB")] = "",
    group_weight: GroupWeightOption = None,
    group_listen: GroupListenOption = "",
    group_timeout: GroupTimeoutOption = GROUP_TIMEOUT,
    log_level: Annotated[str, typer.Option(help="Log level: debug, info, warning or error.", show_default="info")] = "",
    log_format: Annotated[str, typer.Option(help="Log format: console or json.", show_default="console")] = "",
    ready_fd: Annotated[int, typer.Option(hidden=True)] = -1,
) -> None:
    """Give this machine's disk to a cache group, without a mount. Ctrl-C ends it."""
    defaults = settings()
    configure_logs(log_level or defaults.log_level, log_format or defaults.log_format, None)

    import uvloop

    from fuseclient.group.standalone import CacheConfig, serve

    with reporting(Ready(ready_fd)) as ready:
        volume, cache_bytes = VolumeUrl.parse(url), parse_size(cache_size or defaults.cache_size)
        group = GroupSettings.given(cache_group, group_weight, group_listen, parse_duration(group_timeout), cache_bytes)
        if group is None or not cache_bytes:
            raise ClientError("--cache-group and --cache-size cannot be empty or 0", exit_code=ExitCode.USAGE)
        directory = cache_directory(cache_dir or defaults.cache_dir)
        uvloop.run(serve(CacheConfig(volume, group, directory, cache_bytes, defaults.access(volume.addresses)), ready.tell))
