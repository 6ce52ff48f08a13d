"""Settings of the data path: the volume's block size and the limits of this mount. The constructor checks them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from keelfs.objects.block import SEGMENT_BYTES
from keelfs.objects.codec import Codec
from keelfs.objects.layout import ObjectNames, Origin
from keelfs.objects.slices import CHUNK_BYTES

MIB: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class DataSettings:
    """`buffer_bytes` limits memory use: two thirds for data not uploaded yet, one third for blocks read or prefetched."""

    volume: str  # the first part of the key of every object written
    block_bytes: int = 4 * MIB
    inline_bytes: int = 4096
    buffer_bytes: int = 300 * MIB
    readahead_bytes: int = 48 * MIB  # the most to fetch ahead of one sequential reader
    upload_threads: int = 16
    read_threads: int = 32
    flush_after_s: float = 5.0  # flush dirty data after this time
    upload_deadline_s: float = 600.0  # how long a writer waits for an unreachable store
    read_deadline_s: float = 30.0  # the same for a reader
    origins: Mapping[int, Origin] = field(default_factory=dict)  # where to find objects that came with a dump
    uuid: str = ""  # of the volume; recorded in every object written
    codec: Codec = field(default_factory=Codec, compare=False)

    def __post_init__(self) -> None:
        if self.block_bytes % SEGMENT_BYTES or not 0 < self.block_bytes <= CHUNK_BYTES or CHUNK_BYTES % self.block_bytes:
            raise ValueError(f"block_bytes is {self.block_bytes}, which does not divide {CHUNK_BYTES} into whole segments")
        if self.buffer_bytes < 4 * self.block_bytes:
            raise ValueError(f"buffer_bytes is {self.buffer_bytes}, less than four blocks of {self.block_bytes}")
        if not self.volume or "/" in self.volume:
            raise ValueError(f"not a volume's name: {self.volume!r}")

    @property
    def objects(self) -> ObjectNames:
        return ObjectNames(self.volume, self.origins, self.uuid)

    @property
    def dirty_bytes_max(self) -> int:
        return self.buffer_bytes * 2 // 3

    @property
    def cached_bytes_max(self) -> int:
        return self.buffer_bytes // 3
