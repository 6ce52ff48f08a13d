"""Chooses the replicator for a data directory, and provides a node's state to administration.

A directory that was created for a new cluster or prepared to join one (raft/offline/founding.py) needs a cluster replicator.
Any other belongs to a single node. Nothing here converts one into the other.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from keelfs.base.exit_codes import ServerExitCode
from keelfs.core.cluster import formats
from keelfs.metaserver.admin.cluster_admin import SavedImage
from keelfs.metaserver.config import ServerError
from keelfs.raft.api import ClusterControl, Replicator
from keelfs.raft.image.file import ImageHeader, ImageReader, file_name, sweep, write
from keelfs.raft.local import LocalReplicator
from keelfs.raft.log.base import FILE_NAME as BASE_NAME
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.matching import SINGLE_TERM
from keelfs.raft.membership import Membership

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from keelfs.metaserver.admin.cluster_admin import StateDigest
    from keelfs.metaserver.config import ServerConfig
    from keelfs.metaserver.replica.applier import Applier
    from keelfs.raft.api import StateMachine
    from keelfs.raft.errors import ReplicationError
    from keelfs.raft.log.identity import Identity
    from keelfs.raft.log.syncer import SyncCounters


BOOK_NAME: Final = "peers"  # equals keelfs.raft.peer.peer_book.FILE_NAME, which a single node need not import
IMAGES_NAME: Final = "images"  # in the data directory, as on a node of a cluster


class NodeReplicator(Replicator, Protocol):
    """What both replicators provide in addition to keelfs.raft.api."""

    identity: Identity
    failed: asyncio.Future[ReplicationError]

    @property
    def space_low(self) -> bool: ...

    @property
    def counters(self) -> SyncCounters: ...


class Replication(NamedTuple):
    """`cluster` is the same object as `replicator`, or None on a single node."""

    replicator: NodeReplicator
    cluster: ClusterControl | None


def replication_for(config: ServerConfig, state: StateMachine) -> Replication:
    """Create the replicator for the configured data directory, without starting it. Raises ServerError."""
    directory = config.data_dir
    if not (directory / BASE_NAME).exists():
        if (directory / BOOK_NAME).exists():  # a cluster's node creates it when it starts
            raise ServerError(
                f"{directory / BASE_NAME} with the members of the cluster is missing; remove this node from the cluster, and "
                "add it again with an empty directory",
                ServerExitCode.CORRUPT,
            )
        if config.peer_listen is not None:
            raise ServerError(
                f"--peer is only for nodes of a cluster; make {directory} one with `keelfs cluster init` or `keelfs cluster "
                "add`",
                ServerExitCode.CONFIG,
            )
        return Replication(LocalReplicator(directory, state), None)
    if config.peer_listen is None or not config.name:
        raise ServerError(
            f"{directory} belongs to a node of a cluster; give its name and peer address, with --name and --peer",
            ServerExitCode.CONFIG,
        )
    return _cluster(config, state, config.name, config.peer_listen)


def _cluster(config: ServerConfig, state: StateMachine, name: str, peer_listen: str) -> Replication:
    from keelfs.raft.cluster import ClusterOptions, ClusterReplicator  # not needed on a single node
    from keelfs.raft.log.raft_log import RaftLogOptions
    from keelfs.raft.log.wal import WalOptions

    raft_log = RaftLogOptions(WalOptions(segment_bytes=config.log_segment_bytes), retain_bytes=config.log_retain_bytes)
    options = ClusterOptions(name=name, peer_listen=peer_listen, tls=config.tls, raft_log=raft_log, state_format=formats.NEWEST)
    node = ClusterReplicator(config.data_dir, state, options)
    return Replication(node, node)


class NodeState:
    """Implements cluster_admin.Local."""

    def __init__(
        self,
        directory: Path,
        applier: Applier,
        cluster: ClusterControl | None,
        identity: Callable[[], Identity],
        clock_ns: Callable[[], int] = time.time_ns,
    ) -> None:
        self._directory = directory
        self._applier = applier
        self._cluster = cluster
        self._identity = identity
        self._clock_ns = clock_ns
        self._disk = RealDisk()

    async def mark(self) -> int:
        if self._cluster is not None:
            return await self._cluster.propose_marker(b"")
        index = self._applier.index_applied
        self._applier.mark(index, b"")
        return index

    async def digest(self, index: int) -> StateDigest:
        return await self._applier.state_digest(index)

    async def save(self) -> SavedImage:
        path = await self._cluster.save_image() if self._cluster is not None else await self._save_alone()
        return SavedImage(path, await asyncio.to_thread(self._index_of, path))

    async def _save_alone(self) -> Path:
        """Save a state image without members, as a cluster created from this directory would."""
        directory = self._directory / IMAGES_NAME
        self._disk.make_directory(str(directory))
        sweep(self._disk, str(directory), frozenset())  # leftovers of a process that died; only one image is saved at a time
        capture = await self._applier.capture()
        try:
            header = ImageHeader(
                self._identity().cluster_id,
                capture.index,
                SINGLE_TERM if capture.index else 0,
                Membership(),
                capture.digest,
                "single node",
                self._clock_ns(),
            )
            path = directory / file_name(header.index, header.term)
            await asyncio.to_thread(write, self._disk, str(path), header, capture.chunks())
        finally:
            capture.close()
        return path

    def _index_of(self, path: Path) -> int:
        with ImageReader(self._disk, str(path)) as reader:
            return reader.header.index
