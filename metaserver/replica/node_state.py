"""Digests and images of this node's whole state."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from keelfs.metaserver.replica.applier import Applier
from keelfs.metaserver.replica.replication import NodeReplicator
from keelfs.metaserver.store.marks import StateDigest
from keelfs.raft.image.file import ImageReader
from keelfs.raft.image.transfer import SAVE_PREFIX
from keelfs.raft.log.atomic_file import DRAFT_SUFFIX
from keelfs.raft.log.disk import RealDisk

IMAGES_NAME: Final = "images"  # in the data directory


@dataclass(frozen=True, slots=True)
class SavedImage:
    """The state as of `index`, in an open but unlinked file, so that nothing is left behind if this process dies."""

    file: BinaryIO
    index: int


class NodeState:
    """Digests and images of this node's state."""

    def __init__(self, directory: Path, applier: Applier, replicator: NodeReplicator) -> None:
        self._directory = directory
        self._applier = applier
        self._replicator = replicator
        self._disk = RealDisk()

    async def mark(self, payload: bytes) -> int:
        """Log a marker at which every node computes a digest, and return its index."""
        return await self._replicator.propose_marker(payload)

    def end_of(self, index: int) -> bytes:
        """Return the last key of the range that is digested at the marker `index`, or b"" if it is unknown."""
        return self._applier.end_of(index)

    async def digest(self, index: int) -> StateDigest:
        """The digest at `index`; waits until it is computed."""
        return await self._applier.state_digest(index)

    async def save(self) -> SavedImage:
        """Save a state image. Raises OSError, StoreError."""
        path = await self._replicator.save_image()
        return self._open_and_unlink(path)  # not in a thread, where a cancellation would leak the open file

    def saved_bytes(self) -> int:
        """Return the bytes that a running `save` has written so far, or 0 if unknown. Blocks on the disk."""
        drafts = f"{SAVE_PREFIX}*/*{DRAFT_SUFFIX}"
        try:
            return sum(path.stat().st_size for path in (self._directory / IMAGES_NAME).glob(drafts))
        except OSError:
            return 0

    def _open_and_unlink(self, path: Path) -> SavedImage:
        try:
            with ImageReader(self._disk, str(path)) as reader:
                return SavedImage(path.open("rb"), reader.header.index)
        finally:
            with contextlib.suppress(OSError):
                path.unlink()
                path.parent.rmdir()  # fails harmlessly if the directory is not empty
