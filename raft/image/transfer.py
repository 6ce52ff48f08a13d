"""The state images of a node: created when a follower needs one, sent piece by piece, received and installed.

One directory, `images`, holds the newest complete state image and at most one that is being received. Rules:
- State images are made only on demand: trimming the log depends on the durable state, not on a state image.
- An image is removed once the entries that follow it have been trimmed from the log.
- Worker threads make and verify files and replace the state. The node calls `newest`, `read`, `receive` and `write`, which do
  one small file operation each.
- An installation is first recorded in the log (RaftLog.prepare_reset), so that a crash in the middle can be distinguished from
  damage. If the state machine raises ValueError or OSError, the old state is still in place. Any other error stops the node,
  because either state may be in place.

Not here: the file's format (image/file.py), when to offer or to take a state image (node.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import math
import os
import shutil
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, Protocol

from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.raft.api import ImageProgress, StateMachine
from keelfs.raft.consensus.catch_up import CatchUp
from keelfs.raft.consensus.messages import ImageMeta
from keelfs.raft.errors import ReplicationError, Stopped
from keelfs.raft.image.file import (
    ImageDamaged,
    ImageHeader,
    ImageReader,
    IncomingImage,
    file_name,
    sweep,
    write,
)
from keelfs.raft.log.disk import Disk
from keelfs.raft.log.identity import NodeIdentity
from keelfs.raft.membership import Membership

log = get_logger(__name__)

DIRECTORY: Final = "images"
SAVE_PREFIX: Final = "save-"  # prefix of the directories for `save`
RETRY_S: Final = 5.0  # the delay after a failure to create an image


class ImageOwner(Protocol):
    """The callbacks that ImageTransfer needs from the replicator."""

    async def term_and_membership(self, index: int) -> tuple[int, Membership]:
        """Return the term of the applied entry `index`, and the membership in effect at that index."""

    async def prepare(self, image: ImageMeta, membership: Membership) -> None:
        """Record durably that the state is about to be replaced. Raises ValueError, ReplicationError."""

    async def cancel(self) -> None:
        """Cancel an installation that has not replaced the state. Raises ReplicationError."""

    def installed(self, image: ImageMeta, membership: Membership, digest: bytes) -> None:
        """Called when the state image has replaced the state."""

    def not_installed(self, reason: str) -> None:
        """Called when an installation has failed, and the old state is still in place."""

    def broken(self, error: ReplicationError) -> None:
        """Called when an installation has failed, and it is unknown which state is in place."""


class ImageTransfer:
    """Implements node.ImagePort."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        state: StateMachine,
        identity: NodeIdentity,
        name: str,
        owner: ImageOwner,
    ) -> None:
        """Create the directory of images, and remove leftover files. Raises OSError."""
        self._disk = disk
        self._directory = os.path.join(directory, DIRECTORY)
        self._state = state
        self._identity = identity
        self._name = name
        self._owner = owner
        self._newest: tuple[ImageMeta, str] | None = None
        self._incoming: tuple[ImageMeta, IncomingImage] | None = None
        self._creating = False
        self._created_bytes = 0  # the progress of the image that is being created
        self._checking = False
        self._too_large: ImageMeta | None = None
        self._closing = False
        self._numbers = itertools.count(1)
        self._tasks = BackgroundTasks()
        disk.make_directory(self._directory)
        sweep(disk, self._directory, frozenset())
        for name in disk.list(self._directory):
            if name.startswith(SAVE_PREFIX):
                sweep(disk, os.path.join(self._directory, name), frozenset())

    # -- for the node --------------------------------------------------------------------------------------------------------

    def newest(self) -> ImageMeta | None:
        newest = self._newest
        return None if newest is None else newest[0]

    def start_creating(self) -> None:
        if not self._creating:
            self._creating = True
            self._tasks.start(self._make())

    def read(self, image: ImageMeta, offset: int, count: int) -> bytes:
        newest = self._newest
        if newest is None or newest[0] != image:
            return b""
        try:
            fd = self._disk.open(newest[1])
            try:
                data = self._disk.read(fd, min(count, image.size - offset), offset)
            finally:
                self._disk.close(fd)
        except OSError as error:
            log.warning("a state image cannot be read: %s", error)
            self._newest = None
            return b""
        if offset + len(data) >= image.size and not self._checking:
            self._checking = True
            self._tasks.start(self._check_newest(*newest))
        return data

    def receive(self, image: ImageMeta) -> int:
        if self._incoming is None or self._incoming[0] != image:
            self._drop_incoming()
            self._incoming = (image, IncomingImage(self._disk, self._directory, image))
        offset = self._incoming[1].offset
        # The disk needs space for the rest of the file, and for the state that is built from it.
        if (needed_bytes := 2 * image.size - offset) > free_bytes(self._directory):
            if image != self._too_large:
                log.warning(
                    "this node cannot catch up: its state image needs %d MiB of free space; add space", needed_bytes >> 20
                )
            self._too_large = image
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self._directory)
        return offset

    def write(self, image: ImageMeta, offset: int, data: bytes) -> int:
        if self._incoming is None or self._incoming[0] != image:
            return self.receive(image)
        return self._incoming[1].write(offset, data)

    def install(self, image: ImageMeta) -> None:
        assert self._incoming is not None
        (_, incoming), self._incoming = self._incoming, None
        self._tasks.start(self._install(image, incoming))

    def _drop_incoming(self) -> None:
        incoming, self._incoming = self._incoming, None
        if incoming is not None:
            incoming[1].close()

    # -- for the replicator --------------------------------------------------------------------------------------------------

    def progress(self, catch_up: CatchUp | None) -> ImageProgress | None:
        """Return the progress of a follower's state image, or None if it is not waiting for one."""
        if catch_up is not None and catch_up.sent_bytes and self._newest is not None:
            return ImageProgress(catch_up.sent_bytes, self._newest[0].size)
        return ImageProgress(self._created_bytes, 0) if catch_up is not None and catch_up.is_waiting else None

    def trimmed(self, base_index: int) -> None:
        """Drop the newest image if the log, which now begins after `base_index`, lacks the entries that follow it."""
        if self._newest is not None and self._newest[0].index < base_index:
            self._replace(None)

    async def save(self) -> Path:
        """Write the current state to a file that the caller removes. Raises OSError, ReplicationError."""
        directory = os.path.join(self._directory, f"{SAVE_PREFIX}{next(self._numbers)}")
        self._disk.make_directory(directory)
        return Path((await self._write(directory))[1])

    async def close(self) -> None:
        """Cancel running work."""
        self._closing = True
        await self._tasks.close()
        self._drop_incoming()

    async def _write(self, directory: str, *, counted: bool = False) -> tuple[ImageMeta, str]:
        capture = await self._state.capture()
        try:
            term, membership = await self._owner.term_and_membership(capture.index)
            creator = f"node {self._name}"
            header = ImageHeader(
                self._identity.cluster_id, capture.index, term, membership, capture.digest, creator, time.time_ns()
            )
            path = os.path.join(directory, file_name(capture.index, term))
            chunks = self._counted(capture.chunks()) if counted else capture.chunks()
            image = await asyncio.to_thread(write, self._disk, path, header, chunks, lambda: self._closing)
        finally:
            capture.close()
        return image, path

    def _counted(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        self._created_bytes = 0
        for chunk in chunks:
            self._created_bytes += len(chunk)
            yield chunk

    async def _make(self) -> None:
        try:
            meta, path = await self._write(self._directory, counted=True)
            self._replace((meta, path))
            log.info("a state image of entry %d was made for a follower: %d bytes", meta.index, meta.size)
        except (OSError, ValueError, ReplicationError) as error:
            log.warning("cannot create a state image for a lagging follower: %s", error)
            await asyncio.sleep(RETRY_S)
        finally:
            self._creating = False

    def _replace(self, newest: tuple[ImageMeta, str] | None) -> None:
        old, self._newest = self._newest, newest
        if old is not None and (newest is None or old[1] != newest[1]):
            with contextlib.suppress(OSError):
                # Freeing a large file's blocks takes seconds, which would block the event loop. Holding the file open moves
                # that work from the unlink to the close, which runs in a thread.
                fd = self._disk.open(old[1])
                try:
                    self._disk.remove(old[1])
                finally:
                    asyncio.get_running_loop().run_in_executor(None, self._disk.close, fd)

    async def _check_newest(self, meta: ImageMeta, path: str) -> None:
        """Verify an image after it has been sent, and remove it if it is damaged.

        Otherwise the follower would be sent the same damaged file on every retry.
        """
        try:
            await asyncio.to_thread(_check_file, self._disk, path, meta.checksum)
        except (OSError, ImageDamaged) as error:
            if self._newest == (meta, path):
                log.warning("a state image on the disk is damaged; another one is created: %s", error)
                self._replace(None)
        finally:
            self._checking = False

    async def _install(self, image: ImageMeta, incoming: IncomingImage) -> None:
        owner = self._owner
        prepared = False
        try:
            path = await asyncio.to_thread(incoming.complete)
            with ImageReader(self._disk, path) as reader:
                header = reader.header
                self._check(path, image, header)
                # Record the installation first. Otherwise a crash would leave a state that is ahead of the log, which looks
                # like lost writes.
                await owner.prepare(image, header.membership)
                prepared = True
                await self._state.install(image.index, header.digest, reader.chunks())
        except (OSError, ValueError, ReplicationError) as error:
            await self._give_up(incoming, str(error), prepared=prepared)
            return
        except Exception as error:
            log.exception("a state image could not be installed")
            owner.broken(Stopped(f"a state image could not be installed: {error!r}"))
            return
        self._replace((image, path))
        owner.installed(image, header.membership, header.digest)

    async def _give_up(self, incoming: IncomingImage, reason: str, *, prepared: bool) -> None:
        with contextlib.suppress(OSError):
            incoming.discard()
        try:
            if prepared:
                await self._owner.cancel()
        except ReplicationError as error:
            self._owner.broken(error)
            return
        self._owner.not_installed(reason)

    def _check(self, path: str, image: ImageMeta, header: ImageHeader) -> None:
        if (header.index, header.term, header.cluster_id) != (image.index, image.term, self._identity.cluster_id):
            raise ImageDamaged(path, 0, f"unexpected image (entry {header.index} of cluster {header.cluster_id})")


def free_bytes(directory: str) -> float:
    """The free space on a directory's disk; infinite if it is not known."""
    try:
        return shutil.disk_usage(directory).free
    except OSError:
        return math.inf


def _check_file(disk: Disk, path: str, checksum: bytes) -> None:
    """Verify an image file against its checksum, in a worker thread. Raises ImageDamaged, OSError."""
    with ImageReader(disk, path) as reader:
        if reader.verify() != checksum:
            raise ImageDamaged(path, 0, "found an image with a different checksum")
