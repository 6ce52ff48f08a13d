"""Chooses the replicator for a data directory.

A directory that was created for a new cluster or prepared to join one (raft/offline/founding.py) needs a cluster replicator.
Any other belongs to a single node. Nothing here converts one into the other.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple, Protocol

from keelfs.base.exit_codes import ServerExitCode
from keelfs.core.cluster import formats
from keelfs.metaserver.config import ServerConfig, ServerError
from keelfs.raft.api import ClusterControl, Replicator, StateMachine
from keelfs.raft.errors import ReplicationError
from keelfs.raft.local import LocalReplicator
from keelfs.raft.log.base import FILE_NAME as BASE_NAME
from keelfs.raft.log.identity import NodeIdentity
from keelfs.raft.log.syncer import SyncCounters
from keelfs.raft.membership import Addresses, is_address

BOOK_NAME: Final = "peers"  # equals keelfs.raft.peer.peer_book.FILE_NAME, which a single node need not import


class NodeReplicator(Replicator, Protocol):
    """What both replicators provide in addition to keelfs.raft.api."""

    identity: NodeIdentity
    failed: asyncio.Future[ReplicationError]

    @property
    def space_low(self) -> bool: ...

    def reserve(self) -> None: ...

    @property
    def counters(self) -> SyncCounters: ...


class ChosenReplicator(NamedTuple):
    """A node's replicator. `cluster` is the same object, or None on a single node."""

    replicator: NodeReplicator
    cluster: ClusterControl | None


def replication_for(config: ServerConfig, state: StateMachine) -> ChosenReplicator:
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
        return ChosenReplicator(LocalReplicator(directory, state), None)
    if config.peer_listen is None or not config.name:
        raise ServerError(
            f"{directory} belongs to a node of a cluster; give its name and peer address, with --name and --peer",
            ServerExitCode.CONFIG,
        )
    return _cluster(config, state, config.name, config.peer_listen)


def own_addresses(config: ServerConfig) -> Addresses | None:
    """Where others reach this node of a cluster. None if the configuration does not tell, as with 0.0.0.0 or port 0."""
    peer = config.advertise_peer or config.peer_listen or ""
    own = Addresses(peer, config.advertise_client or config.listen, config.advertise_admin or config.admin)
    return own if all(map(is_address, own)) else None


def _cluster(config: ServerConfig, state: StateMachine, name: str, peer_listen: str) -> ChosenReplicator:
    from keelfs.raft.cluster.replicator import ClusterOptions, ClusterReplicator  # not needed on a single node
    from keelfs.raft.log.raft_log import RaftLogOptions
    from keelfs.raft.log.wal import WalOptions

    raft_log = RaftLogOptions(WalOptions(segment_bytes=config.log_segment_bytes), retain_bytes=config.log_retain_bytes)
    options = ClusterOptions(
        name=name,
        peer_listen=peer_listen,
        tls=config.tls,
        raft_log=raft_log,
        state_format=formats.NEWEST,
        addresses=own_addresses(config),
    )
    node = ClusterReplicator(config.data_dir, state, options)
    return ChosenReplicator(node, node)
