"""Passes the reads that miss the disk cache on to the prefetchers. `keelfs mount --no-prefetch` disables this."""

from __future__ import annotations

from keelfs.base.clock import Clock
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data.file_data import StoredFile
from keelfs.client.session.meta_api import MetaApi
from keelfs.client.warmup.blocks import Blocks
from keelfs.client.warmup.loaders import Loader
from keelfs.client.warmup.models import ModelPrefetch
from keelfs.client.warmup.samples import SAMPLE_BYTES_MAX, SamplePrefetch


class Learning:
    """Implements data_path.ReadObserver."""

    def __init__(self, meta: MetaApi, blocks: Blocks, loader: Loader, settings: DataSettings, clock: Clock) -> None:
        self._models = ModelPrefetch(blocks, loader)
        self._samples = SamplePrefetch(meta, blocks, loader, clock, settings.packed_above_bytes)

    def missed(self, file: StoredFile, offset: int, ref: BlockRef) -> None:
        if self._models.is_finished(file.ino):
            return
        if file.size > SAMPLE_BYTES_MAX:
            self._models.missed(file.ino, file.size, offset, ref)
        elif file.parent:
            self._samples.missed(file.parent, file.ino, min(file.size, ref.size))

    def closed(self, ino: int) -> None:
        self._models.closed(ino)

    async def close(self) -> None:
        await self._models.close()
        await self._samples.close()
