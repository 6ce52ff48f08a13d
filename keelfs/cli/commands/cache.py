"""`keelfs cache`."""

from __future__ import annotations

from typing import Annotated

import typer

from keelfs.base.background import Ready
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.log import configure_logs
from keelfs.cli.commands.cache_options import DEFAULT_CACHE, CacheOptions
from keelfs.cli.commands.connection import grouped
from keelfs.cli.commands.mount import reporting
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.settings import settings


@grouped
def cache(
    url: Annotated[str, typer.Argument(metavar="URL", help="keel://host[:port]/volume[/subdir]")],
    options: CacheOptions = DEFAULT_CACHE,
    log_level: Annotated[str, typer.Option(help="Log level: debug, info, warning or error.", show_default="info")] = "",
    log_format: Annotated[str, typer.Option(help="Log format: console or json.", show_default="console")] = "",
    ready_fd: Annotated[int, typer.Option(hidden=True)] = -1,
) -> None:
    """Give this machine's disk to a cache group, without a mount. Ctrl-C ends it."""
    defaults = settings()
    configure_logs(log_level or defaults.log_level, log_format or defaults.log_format, None)

    import uvloop

    from keelfs.client.cache_member import CacheConfig, serve

    with reporting(Ready(ready_fd)) as ready:
        volume, group = VolumeUrl.parse(url), options.group()
        if group is None or not options.limit_bytes():
            raise ClientError("give --cache-group NAME, and a --cache-size above 0", exit_code=ExitCode.USAGE)
        config = CacheConfig(volume, group, options.directory(), options.limit_bytes(), defaults.access(volume.addresses))
        uvloop.run(serve(config, ready.tell))
