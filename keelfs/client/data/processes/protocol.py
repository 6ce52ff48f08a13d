"""The messages between a mount and a data process. No I/O.

On the control socket, the mount sends one line with the Setup, and the process answers READY. It ends when that socket closes.
Each of the other sockets is a channel, and carries one exchange at a time: a REQUEST, an ANSWER, and the block's payload.
"""

from __future__ import annotations

import enum
import json
import struct
from typing import Final, NamedTuple

from keelfs import __version__
from keelfs.base.errors import ClientError
from keelfs.client.blocks.settings import DataSettings
from keelfs.objects.layout import Origin
from keelfs.objects.volume_settings import VolumeSettings

READY: Final = b"+"
#: A BlockRef, whether the block is encrypted, and if so its data key.
REQUEST: Final = struct.Struct("<QII?32s")
#: A Source, and how many bytes the store has sent.
ANSWER: Final = struct.Struct("<BI")


class Source(enum.IntEnum):
    NONE = 0  # no payload follows
    DISK = 1
    STORE = 2


class Setup(NamedTuple):
    """All that a data process knows. `buffer_bytes`: its own memory. `patience_s`: it gives a block up after this time."""

    stores: tuple[str, str, str]  # the volume's, a mirror's own, and the previous one
    sources: tuple[str, ...]
    prefix: str
    origins: tuple[tuple[int, Origin], ...]
    uuid: str
    block_bytes: int
    buffer_bytes: int
    patience_s: float
    cache_directories: tuple[str, ...]  # none: there is no disk cache
    cache_limit_bytes: int
    cache_free_share: float
    cache_identity: str

    def encode(self) -> bytes:
        return json.dumps([__version__, *self]).encode() + b"\n"

    @classmethod
    def decode(cls, line: bytes) -> Setup:
        """Sequences become lists. Raises ClientError if KeelFS was upgraded since the mount has started."""
        version, *fields = json.loads(line)
        if version != __version__:
            raise ClientError(f"the mount runs version {version}, but {__version__} is installed; mount again")
        return cls(*fields)

    @property
    def volume(self) -> VolumeSettings:
        store, mirror, previous = self.stores
        return VolumeSettings(
            store,
            self.block_bytes,
            uuid=self.uuid,
            prefix=self.prefix,
            origins={number: Origin(*origin) for number, origin in self.origins},
            mirror_store=mirror,
            previous_store=previous,
            sources=tuple(self.sources),
        )

    @property
    def data(self) -> DataSettings:
        return DataSettings(
            self.prefix, self.block_bytes, buffer_bytes=self.buffer_bytes, origins=self.volume.origins, uuid=self.uuid
        )
