"""What a mount with takeover must record for its successor. These classes record nothing; fuseclient/takeover/ extends them."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from keelfs.client.session.meta_client import MetaClient

if TYPE_CHECKING:
    from keelfs.client.assembly import DataParts
    from keelfs.client.data.writer import WriteLog
    from keelfs.client.filesystem import FileSystem
    from keelfs.client.junctions.volumes import AttachedVolumes, Junction, Volume
    from keelfs.client.volume_url import VolumeUrl


class VolumeLog:
    """Begins and ends the session of a volume. `continues`: an earlier process has begun it."""

    continues = False
    write_log: Callable[[int], WriteLog] | None = None
    _meta: MetaClient | None = None

    async def connect(self, url: VolumeUrl, name: str, **options: Any) -> MetaClient:
        """As `MetaClient.connect`."""
        self._meta = await MetaClient.connect(url, name, **options)
        return self._meta

    async def recover(self, parts: DataParts, files: FileSystem) -> None:
        """The last step before the file system serves. Raises FsError."""

    async def close(self) -> None:
        """Call this also if `connect` or a later step has failed."""
        if self._meta is not None:
            await self._meta.close()


class TreeLog:
    """Learns of each change of AttachedVolumes before a caller does."""

    def restore(self, volumes: AttachedVolumes) -> None:
        """Tell them what earlier processes have seen."""

    def of_volume(self, name: str) -> VolumeLog:
        """For a volume that is about to be opened."""
        return VolumeLog()

    def opened(self, name: str) -> None:
        """The volume serves, and reaches the kernel."""

    def junction(self, ino: int, junction: Junction | None) -> None:
        """A junction is new, or shows another volume. None: it is gone."""

    def homes(self, volume: Volume, number: int, bitmap: int) -> None:
        """A bitmap of Homes has a new bit."""
