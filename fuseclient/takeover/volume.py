"""Connects the client of one volume, mounted or attached, to its takeover records."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Unpack

from keelfs.base.errors import FsError
from keelfs.client.junctions.log import VolumeLog
from keelfs.client.session.meta_client import ConnectOptions, MetaClient
from keelfs.client.volume_url import VolumeUrl
from keelfs.fuseclient.takeover.client import WorkerSession
from keelfs.fuseclient.takeover.records import VolumeRecords
from keelfs.fuseclient.takeover.recovery import recover

if TYPE_CHECKING:
    from keelfs.client.data.data_path import StoreDataPath
    from keelfs.client.data.keyring import Keyring
    from keelfs.client.filesystem import FileSystem


class RecordedVolume(VolumeLog):
    """A volume with takeover records.

    `continues` means that an earlier worker has started the session. `ended(has_loss)` is called when the session is over.
    `has_loss` is true if changes were lost, and `recover` has not passed that loss on to a FileSystem.
    """

    def __init__(
        self,
        records: VolumeRecords,
        *,
        continues: bool,
        is_proven: bool = False,
        is_on_trial: bool = False,
        ended: Callable[[bool], None] = lambda _: None,
    ) -> None:
        self.records = records
        self.continues = continues
        self.write_log = records.writes.file
        # `is_proven` skips the startup checks of the object store, because an earlier worker has passed them with the same
        # settings. Only open files or unsaved changes prove that the earlier worker has served this volume.
        self.is_proven = is_proven and bool(records.inherited_inodes or self.has_unsaved)
        self.lacked_keys = records.keyless_slot is not None
        self._released: set[tuple[int, int]] = set()
        self._is_on_trial = is_on_trial
        self._ended = ended
        self._session: WorkerSession | None = None
        self._recovered: tuple[StoreDataPath, FileSystem] | None = None

    @property
    def awaits_recovery(self) -> bool:
        return self.continues and self._recovered is None

    @property
    def has_unsaved(self) -> bool:
        return bool(self.records.changes.sent or self.records.changes.unsent or self.records.writes.files)

    async def connect(self, url: VolumeUrl, name: str, **options: Unpack[ConnectOptions]) -> MetaClient:
        """Connect to the volume, resuming the session of an earlier worker if there is one."""
        self._session = self._session or WorkerSession(self.records, url, name, **options, is_on_trial=self._is_on_trial)
        await self._session.attach()
        return self._session.meta

    async def recover(self, data: StoreDataPath, keyring: Keyring, files: FileSystem) -> None:
        """Connect the file system to the records, and give it the state of earlier workers."""
        records, session = self.records, self._session
        assert session is not None
        records.writes.encrypt_with(keyring.data_keys.values())
        records.writes.store = data.store
        records.set_keyless(data.lacks_keys)
        records.writes.version_of = lambda ino: file.version if (file := files.cache.files.get(ino)) is not None else 0
        files.locks.log = records
        files.reopening.on_kept = records.keep
        records.unreported.attach(files.times.uses.unreported)
        records.cached.attach(files.times.uses.cached)
        session.meta.drop_caches = files.cache.forget_all
        if self.continues:
            await recover(records, session, files, self._released)
            files.times.schedule_uses()
        if records.changes.loss_slot is not None:
            session.report_loss()
        self._recovered = data, files

    def release(self, ino: int, fh: int) -> None:
        """Record a file that the kernel has closed before the recovery has ended."""
        self.records.closed(fh)
        self._released.add((ino, fh))

    def forget(self, ino: int) -> None:
        if self._session is None:
            self.records.held.drop(ino)
        else:
            self._session.meta.held_inodes.forget((ino,))

    def begin_serving(self) -> None:
        """Invalidate what the kernel has cached from earlier workers, because changes may have been missed since.

        Call this once the file system is connected to the kernel, before its first request.
        """
        assert self._recovered is not None
        if self.continues:
            cache = self._recovered[1].cache
            cache.forget_all()
            cache.reconnected()
            # The kernel's sizes are unknown. A reader must wait for their resets before its READ can block a writer.
            for file in cache.files.values():
                if file.opens > file.readers:
                    cache.follow(file)

    async def close(self) -> None:
        """Close the session.

        An inherited session that is not recovered yet stays open, because closing it would drop its records.
        """
        if self.awaits_recovery and self.records.changes.session is not None:
            return
        has_loss = self._recovered is None and self.records.changes.loss_slot is not None
        if self._session is not None:
            await self._session.meta.close()
            self.forget(self._session.meta.root)  # the kernel knows the root only by its junction's number
        self.records.writes.storing.cancel()
        self._ended(has_loss)

    # --- leaving

    async def store(self) -> None:
        """Flush the dirty data, and wait until the service has answered the pending changes."""
        if self._recovered is None:
            return
        data, files = self._recovered
        await data.store()
        with contextlib.suppress(FsError):
            if (drained := files.cache.meta.drained()) is not None:
                await drained

    def return_leases(self) -> None:
        if self._session is not None:
            self._session.return_leases()
