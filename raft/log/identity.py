"""The identity of a directory's node: `identity.json`, created once and never changed.

The nodes of a cluster share the cluster id. The node id belongs to this directory: a node that lost its disk is a new node.
"""

from __future__ import annotations

import json
import os
import uuid
from collections.abc import Callable
from dataclasses import asdict, dataclass

from keelfs.raft.errors import LogCorrupt
from keelfs.raft.log.atomic_file import load, replace
from keelfs.raft.log.disk import Disk

FILE_NAME = "identity.json"
FORMAT = 1

_SIZE_MAX = 4096


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    cluster_id: str
    node_id: str
    format: int = FORMAT

    @property
    def owner(self) -> bytes:
        """The node ID as 16 bytes, as it is stored in the header of each log segment."""
        return uuid.UUID(self.node_id).bytes


def load_identity(disk: Disk, directory: str) -> NodeIdentity | None:
    """The directory's identity, None when it has none yet. Raises LogCorrupt, OSError."""
    data = load(disk, directory, FILE_NAME, _SIZE_MAX)
    return None if data is None else _decode(data, os.path.join(directory, FILE_NAME))


def load_or_create(disk: Disk, directory: str, new_uuid: Callable[[], uuid.UUID] = uuid.uuid4) -> NodeIdentity:
    """Read the directory's identity, or create one. Raises LogCorrupt when it cannot be read, OSError."""
    identity = load_identity(disk, directory)
    return identity or create(disk, directory, str(new_uuid()), new_uuid)


def create(disk: Disk, directory: str, cluster_id: str, new_uuid: Callable[[], uuid.UUID] = uuid.uuid4) -> NodeIdentity:
    """Create an identity in this cluster for a directory that has none. Raises OSError."""
    identity = NodeIdentity(cluster_id=cluster_id, node_id=str(new_uuid()))
    replace(disk, directory, FILE_NAME, json.dumps(asdict(identity), indent=1).encode() + b"\n")
    return identity


def _decode(data: bytes, path: str) -> NodeIdentity:
    try:
        fields = json.loads(data)
        if fields["format"] != FORMAT:
            raise LogCorrupt(f"{path}: format {fields['format']!r}, this program reads {FORMAT}; use a newer one")
        return NodeIdentity(str(uuid.UUID(fields["cluster_id"])), str(uuid.UUID(fields["node_id"])))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise LogCorrupt(
            f"{path}: not a readable identity ({error!r}); restore the file, its ids mark the log's segments"
        ) from error
