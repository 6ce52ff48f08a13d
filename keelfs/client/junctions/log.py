"""Hooks for the session of a volume that is attached at a junction."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Unpack

from keelfs.client.session.held_inodes import HeldInodes
from keelfs.client.session.meta_client import ConnectOptions, MetaClient
from keelfs.client.session.session import FrameLimits, Session

if TYPE_CHECKING:
    from keelfs.client.data.data_path import StoreDataPath
    from keelfs.client.data.keyring import Keyring
    from keelfs.client.data.writer import WriteLog
    from keelfs.client.filesystem import FileSystem
    from keelfs.client.volume_url import VolumeUrl


class VolumeLog:
    """Opens and closes the session of a volume.

    While the kernel holds inodes of the volume, the next session gets them and the position in history, to notice a rollback.
    This base class keeps that in memory. A mount with takeover subclasses it, so that a new worker can resume the session.
    `is_proven` means that an earlier worker has run with the same settings, so the start need not wait for the store or the
    cache group. `lacked_keys` means that it has found no credentials for the store.
    """

    is_proven = lacked_keys = False
    write_log: Callable[[int], WriteLog] | None = None
    _meta: MetaClient | None = None
    _held: HeldInodes | None = None
    _position, _served_s = b"", 0.0

    async def connect(self, url: VolumeUrl, name: str, **options: Unpack[ConnectOptions]) -> MetaClient:
        """Connect to the volume, as `MetaClient.connect` does."""
        session = Session(FrameLimits())
        if self._held is not None:
            session.position, session.served_s = self._position, self._served_s
        meta = MetaClient(url, name, session, held=self._held, **options)
        await meta.connector.start()
        self._meta, self._held = meta, meta.held_inodes
        return meta

    def forget(self, ino: int) -> None:
        """Forget an inode that the kernel has evicted while the volume is not open."""
        if self._held is not None:
            self._held.forget((ino,))
            if self._meta is None and not self._held.births:
                self._held = None

    def holds(self, ino: int) -> bool:
        return self._held is not None and self._held.holds(ino)

    async def recover(self, data: StoreDataPath, keyring: Keyring, files: FileSystem) -> None:
        """Recover an earlier process's state, if any, as the last step before the file system serves. Raises FsError."""

    async def close(self) -> None:
        """Close the session. Call this even if `connect` or a later step has failed."""
        if (meta := self._meta) is not None:
            await meta.close()
            self._meta, self._position, self._served_s = None, meta.session.position, meta.session.served_s
            self.forget(meta.root)  # the kernel knows the root only by its junction's number
