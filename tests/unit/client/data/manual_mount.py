"""The data path of a mount, whose store, slices, threads and clock the test controls."""

from __future__ import annotations

from typing import Any

from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data.data_path import StoreDataPath
from keelfs.client.data.file_data import StoredFile
from tests.kit.client.manual_threads import ManualClock, ManualThreads, pump
from tests.kit.stores.memory_store import MemoryStore
from tests.unit.client.local_slices import INO, LocalSlices


class ManualMount:
    """A mount's data path, which must be created inside a running loop.

    Pass another mount's `store` and `service` to share them.
    """

    def __init__(self, settings: DataSettings, store: MemoryStore | None = None, service: LocalSlices | None = None) -> None:
        self.settings = settings
        self.store = store or MemoryStore()
        self.service = service or LocalSlices(settings.inline_bytes)
        self.threads, self.clock = ManualThreads(), ManualClock()
        self.path = StoreDataPath(self.store, self.service, settings, clock=self.clock, threads=self.threads)

    def open(self, ino: int = INO) -> StoredFile:
        return self.path.file(self.service.attr(ino))

    async def do(self, work: Any) -> Any:
        """Run jobs until `work` is done, and return its result."""
        return await pump(work, self.threads)
