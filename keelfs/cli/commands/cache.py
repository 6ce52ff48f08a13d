"""`keelfs client cache`."""

from __future__ import annotations

from typing import Annotated

import typer

from keelfs.base.background import ReadyPipe
from keelfs.base.buffers import pool_freed_buffers
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.quantity import parse_large_size
from keelfs.cli.command import Group
from keelfs.cli.commands.cache_options import CacheOptions
from keelfs.cli.commands.mount import forwarding_errors
from keelfs.cli.commands.shared_options import LogOptions
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.settings import settings


def cache(
    url: Annotated[str, typer.Argument(metavar="URL", help="keel://host[:port]/volume[/subdir]")],
    options: Group[CacheOptions],
    logs: Group[LogOptions],
    buffer_size: Annotated[str, typer.Option(help="Memory for blocks in transit.", show_default="300MiB")] = "",
    ready_fd: Annotated[int, typer.Option(hidden=True)] = -1,
) -> None:
    """Contribute this machine's disk to a cache group, without a mount. Stop it with Ctrl-C."""
    defaults = settings()
    logs.configure()

    import uvloop

    from keelfs.client.cache_member import CacheConfig, serve

    with forwarding_errors(ReadyPipe(ready_fd)) as ready:
        volume, group = VolumeUrl.parse(url), options.group()
        if group is None or not options.limit_bytes():
            raise ClientError("give --cache-group NAME, and a --cache-size above 0", exit_code=ExitCode.USAGE)
        access, buffer_bytes = defaults.access(volume.addresses), parse_large_size(buffer_size or defaults.buffer_size)
        config = CacheConfig(volume, group, options.cache(), access, defaults.store_limits(), buffer_bytes)
        pool_freed_buffers(buffer_bytes)
        uvloop.run(serve(config, ready.report_ready))
