"""The operations about a whole cluster: its grants, format, backups, Raft groups and mirrors. entry.py exports them too."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

_T = TypeVar("_T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value(cls: type[_T]) -> type[_T]:
    """A frozen dataclass for the type checker. At run time nothing enforces it, so making one takes a third of the time."""
    return dataclass(slots=True, unsafe_hash=True)(cls)


@value
class AddGrant:
    grant_json: str


@value
class RevokeGrant:
    """The grant of `name` with this subject; without a role, all its grants."""

    name: str
    role: str = ""
    volume_name: str = ""
    path: bytes = b""


@value
class SkipNumbers:
    """Skip slice numbers; at a fork of the state, inode and session numbers too (cluster/forks.py)."""

    distance: int
    is_fork: bool = False


@value
class RaiseFormat:
    format: int


@value
class SetBackups:
    """The fields of BackupSettings (cluster/backups.py)."""

    archive: str
    store: str
    secret: bytes = field(repr=False)
    since_s: int


@value
class NoteRehearsal:
    """A restore from this archive was rehearsed, with this result."""

    archive: str
    error: str
    warning: str


@value
class SetGroup:
    """The fields of a Group (cluster/catalog.py)."""

    number: int
    nodes: tuple[str, ...]
    founder: str
    draining: bool


@value
class SetPlace:
    name: str
    group: int
    moves: int
    how: int  # a catalog.How
    created_ns: int = 0


@value
class JoinCatalog:
    group: int
    counters: tuple[int, ...]  # of the first group


@value
class EndMirror:
    """Stop mirroring: the cluster replaces its source. `cluster` is its own id, `source` the addresses of the source's
    nodes (empty: those in the state), `index` and `digest` are those of the last record that it has.
    `store`, if set, holds the data of the volumes `only` (empty = all) from now on. Unless it is `whole`, data that is missing
    there is read from the previous store. `spread`: how many numbers are skipped beyond the minimum."""

    cluster: str = ""
    source: str = ""
    index: int = 0
    digest: bytes = b""
    store: str = ""
    whole: bool = False
    only: tuple[str, ...] = ()
    spread: int = 0


@value
class MirrorStore:
    """A mirror's own object store. It holds all data that the source's records up to `index` refer to; 0 = the store is new."""

    url: str  # empty = the mirror has no store of its own
    index: int = 0
    now_ns: int = 0
    only: tuple[str, ...] = ()  # for a new store: the volumes whose data is copied to it; empty = all
    incomplete: tuple[int, ...] = ()  # as in claims.Holdings


@value
class MirrorSource:
    """The mirror's source, which has this id, is at these admin addresses now."""

    cluster: str
    source: str  # separated by commas


@value
class NoteMirror:
    """The cluster with this id mirrors this one and has everything up to `index`, which was written at `now_ns`."""

    cluster: str
    source: str  # the admin addresses of its nodes, separated by commas
    index: int
    now_ns: int
    node: str = ""  # the identity that has reported this
    # The fields of claims.Holdings:
    site: str = ""
    announced: bool = False
    in_part: bool = False
    own_store: bool = False
    covers: tuple[str, ...] = ()
    incomplete: tuple[int, ...] = ()


@value
class ForgetMirror:
    cluster: str


@value
class Fence:
    """Another cluster has replaced this one in `epoch`. It has the records up to `index`; 0 = all before this entry."""

    epoch: int
    cluster: str
    source: str
    index: int
    digest: bytes
    clients: str = ""  # where its nodes serve clients
