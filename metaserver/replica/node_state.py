"""Digests and images of this node's whole state, in a cluster or not."""

from __future__ import annotations

import asyncio
import contextlib
import time
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from keelfs.metaserver.replica.applier import Applier
from keelfs.metaserver.replica.replication import NodeReplicator
from keelfs.metaserver.store.marks import StateDigest
from keelfs.raft.api import ClusterControl
from keelfs.raft.image.file import ImageHeader, ImageReader, file_name, sweep, write
from keelfs.raft.image.transfer import SAVE_PREFIX
from keelfs.raft.log.atomic_file import DRAFT_SUFFIX
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.matching import SINGLE_TERM
from keelfs.raft.membership import Membership

IMAGES_NAME: Final = "images"  # in the data directory, as on a node of a cluster


@dataclass(frozen=True, slots=True)
class SavedImage:
    """The state as of `index`, in an open file without a name. So nothing is left behind when this process dies."""

    file: BinaryIO
    index: int


class NodeState:
    """Digests and images of this node's state. `cluster` is None on a single node."""

    def __init__(self, directory: Path, applier: Applier, cluster: ClusterControl | None, replicator: NodeReplicator) -> None:
        self._directory = directory
        self._applier = applier
        self._cluster = cluster
        self._replicator = replicator
        self._disk = RealDisk()
        self._marked = -1

    async def mark(self, payload: bytes) -> int:
        """Have every node compute a digest at an index, and return the index."""
        if self._cluster is not None:
            return await self._cluster.propose_marker(payload)
        self._marked = max(self._applier.index_applied, self._marked + 1)  # no marker is logged, but each needs its own number
        self._applier.mark_as(self._marked, payload)
        return self._marked

    def end_of(self, index: int) -> bytes:
        """The last key of the range at this marker; empty if it is not known."""
        return self._applier.end_of(index)

    async def digest(self, index: int) -> StateDigest:
        """The digest at `index`; waits until it is computed."""
        return await self._applier.state_digest(index)

    async def save(self) -> SavedImage:
        """Save a state image. Raises OSError, StoreError."""
        path = await self._cluster.save_image() if self._cluster is not None else await self._save_alone()
        return self._take(path)  # not in a thread: after a cancellation, nobody would close the file

    def saved_bytes(self) -> int:
        """How much a running `save` has written; 0 if that is not known. Blocks."""
        drafts = f"{SAVE_PREFIX}*/*{DRAFT_SUFFIX}" if self._cluster is not None else f"*{DRAFT_SUFFIX}"
        try:
            return sum(path.stat().st_size for path in (self._directory / IMAGES_NAME).glob(drafts))
        except OSError:
            return 0

    async def _save_alone(self) -> Path:
        """Save a state image without members, as a cluster created from this directory would."""
        directory = self._directory / IMAGES_NAME
        self._disk.make_directory(str(directory))
        sweep(self._disk, str(directory), frozenset())  # leftovers of a process that died; only one image is saved at a time
        capture = await self._applier.capture()
        try:
            header = ImageHeader(
                self._replicator.identity.cluster_id,
                capture.index,
                SINGLE_TERM if capture.index else 0,
                Membership(),
                capture.digest,
                "single node",
                time.time_ns(),
            )
            path = directory / file_name(header.index, header.term)
            await asyncio.to_thread(write, self._disk, str(path), header, capture.chunks())
        finally:
            capture.close()
        return path

    def _take(self, path: Path) -> SavedImage:
        try:
            with ImageReader(self._disk, str(path)) as reader:
                return SavedImage(path.open("rb"), reader.header.index)
        finally:
            with contextlib.suppress(OSError):
                path.unlink()
                path.parent.rmdir()  # unless something else is in it
