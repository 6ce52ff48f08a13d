"""The options that control how a client uses the object store. They override the site's settings of the same names."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Annotated, Any, ClassVar

import typer


def _limit(direction: str) -> Any:
    return typer.Option(metavar="SIZE", help=f"Maximum bytes per second {direction} the store; 0 = no limit.", show_default="0")


@dataclass(frozen=True, slots=True)
class StoreOptions:
    """The options of commands that read or write file data."""

    heading: ClassVar[str] = "Object store"

    store_timeout: Annotated[
        str, typer.Option(metavar="DURATION", help="How long reads and writes wait for a store that fails.", show_default="10m")
    ] = ""
    upload_limit: Annotated[str, _limit("to")] = ""
    download_limit: Annotated[str, _limit("from")] = ""

    def overrides(self) -> dict[str, Any]:
        return {name: value for name, value in asdict(self).items() if value}


@dataclass(frozen=True, slots=True)
class DownloadOptions:
    """The store options of `keelfs client cache`, which runs a cache group member without a mount.

    Such a member never uploads, and leaves timeouts to the clients that read from it.
    """

    download_limit: Annotated[str, _limit("from")] = ""

    def overrides(self) -> dict[str, Any]:
        return {"download_limit": self.download_limit} if self.download_limit else {}
