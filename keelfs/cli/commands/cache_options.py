"""The options of the block cache and its group, which `keelfs mount` and `keelfs client cache` share."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

import typer

from keelfs.base.quantity import parse_duration, parse_large_size
from keelfs.client.blocks.cache_settings import CacheSettings
from keelfs.client.group.settings import GroupSettings
from keelfs.config.settings import settings
from keelfs.protos.group_limits import WEIGHT_MAX


@dataclass(frozen=True, slots=True)
class CacheOptions:
    """The cache's options. The methods raise ClientError or typer.BadParameter."""

    heading: ClassVar[str] = "Block cache"

    cache_dir: Annotated[
        str,
        typer.Option(
            metavar="DIR[:DIR...]",
            help="Directories of the block cache, one on each disk.",
            show_default="/var/cache/keelfs for root, else /var/tmp/keelfs-cache-UID",
        ),
    ] = ""
    cache_size: Annotated[
        str,
        typer.Option(help="Largest size of the block cache, in all directories together; 0 = no cache.", show_default="10GiB"),
    ] = ""
    cache_free: Annotated[
        str,
        typer.Option(
            metavar="PERCENT", help="The share of a disk's bytes and inodes that the cache leaves free.", show_default="17%"
        ),
    ] = ""
    cache_group: Annotated[str, typer.Option(metavar="NAME", help="Share the block cache with this group.")] = ""
    group_weight: Annotated[
        int | None,
        typer.Option(
            help="This member's share of the group's blocks; 0 = none.",
            show_default="the cache's size in GiB",
            min=0,
            max=WEIGHT_MAX,
        ),
    ] = None
    group_listen: Annotated[
        str,
        typer.Option(
            metavar="HOST[:PORT]",
            help="Where other members reach this one.",
            show_default="a free port, on the route to the servers",
        ),
    ] = ""
    group_timeout: Annotated[str, typer.Option(help="How long a read waits for other members.")] = "2s"
    no_group_encryption: Annotated[
        bool,
        typer.Option("--no-group-encryption", help="Do not encrypt the group's traffic. All members must agree."),
    ] = False

    def cache(self) -> CacheSettings:
        site = settings()
        site = replace(site, cache_dir=self.cache_dir or site.cache_dir, cache_free=self.cache_free or site.cache_free)
        return site.cache(self.limit_bytes())

    def limit_bytes(self) -> int:
        return parse_large_size(self.cache_size or settings().cache_size)

    def group(self) -> GroupSettings | None:
        timeout_s, is_encrypted = parse_duration(self.group_timeout), not self.no_group_encryption
        return GroupSettings.from_options(
            self.cache_group, self.group_weight, self.group_listen, timeout_s, self.limit_bytes(), is_encrypted=is_encrypted
        )
