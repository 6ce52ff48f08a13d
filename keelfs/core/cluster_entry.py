"""The operations about a whole cluster: its grants, format, backups, Raft groups, moves and mirrors. entry.py exports them."""

from __future__ import annotations

from dataclasses import field

from keelfs.core.declaration import Despite, DiskUse, Does, Op, operation


@operation("add_grant", "access.grant_table.add", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class AddGrant(Op):
    grant_json: str


@operation("revoke_grant", "access.grant_table.revoke", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class RevokeGrant(Op):
    """The grant of `name` with this subject; without a role, all its grants."""

    name: str
    role: str = ""
    volume_name: str = ""
    path: bytes = b""


@operation("revoke_token", "access.revoked_tokens.revoke", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class RevokeToken(Op):
    """`now_s`: the time by which the proposer judges tokens. Unlike the entry's, it does not follow a jump of the clock."""

    token: str  # its ID
    expires_s: int
    now_s: int


@operation("skip_numbers", "cluster.forks.skip", Does.NOTHING, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE | Despite.MOVE,
    visible=False, since=0, volume="none", sent=None)  # fmt: skip
class SkipNumbers(Op):
    """Skip slice numbers; at a fork of the state, inode and session numbers too (cluster/forks.py)."""

    distance: int
    is_fork: bool = False


@operation("raise_format", "cluster.formats.raise_to", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class RaiseFormat(Op):
    format: int


@operation("set_backups", "cluster.backups.set_backups", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class SetBackups(Op):
    """The fields of BackupSettings (cluster/backups.py)."""

    archive: str
    store: str
    secret: bytes = field(repr=False)
    since_s: int


@operation("note_rehearsal", "cluster.backups.note_rehearsal", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=False,
    since=0, volume="none", sent=None)  # fmt: skip
class NoteRehearsal(Op):
    """A restore from this archive was rehearsed, with this result."""

    archive: str
    error: str
    warning: str


@operation("set_group", "cluster.catalog.set_group", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class SetGroup(Op):
    """The fields of a Group (cluster/catalog.py)."""

    number: int
    nodes: tuple[str, ...]
    founder: str
    draining: bool


@operation("set_place", "cluster.catalog.set_place", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class SetPlace(Op):
    name: str
    group: int
    moves: int
    action: int  # a catalog.How
    created_ns: int = 0


@operation("join_catalog", "cluster.catalog.join", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class JoinCatalog(Op):
    group: int
    counters: tuple[int, ...]  # of the first group


@operation("end_mirror", "cluster.mirror.end", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=True, since=0, volume="none",
    sent=None)  # fmt: skip
class EndMirror(Op):
    """Stop mirroring: the cluster replaces its source. `cluster` is its own id, `source` the addresses of the source's
    nodes (empty: those in the state), `index` and `digest` are those of the last record that it has.
    `store`, if set, holds the data of the volumes `only` (empty = all) from now on. Unless it is `whole`, data that is missing
    there is read from the previous store. `spread`: how many numbers are skipped beyond the minimum. `former_store` is set
    only in a switchover, to the `store` of the source's Fence."""

    cluster: str = ""
    source: str = ""
    index: int = 0
    digest: bytes = b""
    store: str = ""
    whole: bool = False
    only: tuple[str, ...] = ()
    spread: int = 0
    former_store: str = ""


@operation("mirror_store", "cluster.mirror.keep", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class MirrorStore(Op):
    """A mirror's own object store. It holds all data that the source's records up to `index` refer to; 0 = the store is new."""

    url: str  # empty = the mirror has no store of its own
    index: int = 0
    now_ns: int = 0
    only: tuple[str, ...] = ()  # for a new store: the volumes whose data is copied to it; empty = all
    incomplete: tuple[int, ...] = ()  # as in positions.Holdings


@operation("mirror_source", "cluster.mirror.relocate", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class MirrorSource(Op):
    """The mirror's source, which has this id, is at these admin addresses now."""

    cluster: str
    source: str  # separated by commas


@operation("note_mirror", "cluster.positions.note", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=False, since=0,
    volume="none", sent=None)  # fmt: skip
class NoteMirror(Op):
    """The cluster with this id mirrors this one and has everything up to `index`, which was written at `now_ns`."""

    cluster: str
    source: str  # the admin addresses of its nodes, separated by commas
    index: int
    now_ns: int
    node: str = ""  # the identity that has reported this
    # The fields of positions.Holdings:
    site: str = ""
    announced: bool = False
    in_part: bool = False
    own_store: bool = False
    covers: tuple[str, ...] = ()
    incomplete: tuple[int, ...] = ()


@operation("forget_mirror", "cluster.positions.forget", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class ForgetMirror(Op):
    cluster: str


@operation("fence", "cluster.mirror.fence_source", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class Fence(Op):
    """Another cluster has replaced this one in `epoch`. It has the records up to `index`; 0 = all before this entry."""

    epoch: int
    cluster: str
    source: str
    index: int
    digest: bytes
    clients: str = ""  # where its nodes serve clients
    # Only in a switchover: this cluster's id, and the own store and the site that it will have as a mirror.
    own_cluster: str = ""
    store: str = ""
    site: str = ""


@operation("leave_volume", "ops.leave_volume.apply", Does.NOTHING, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE | Despite.MOVE,
    visible=False, since=0, volume="stated", sent=None)  # fmt: skip
class LeaveVolume(Op):
    """A step of a move at its source (ops/leave_volume.py). `group`: the target. `batches`: how many it has received. `keys`:
    to remove. `why`: the reason of an abort. `created_ns`: of the volume, for OUTDATED."""

    volume: int
    step: int
    group: int = 0
    attempt: int = 0
    batches: int = 0
    keys: tuple[bytes, ...] = ()
    why: str = ""
    created_ns: int = 0


@operation("receive_volume", "ops.receive_volume.apply", Does.CHANGE_SESSIONS, DiskUse.FREE, Despite.MOVE, visible=False,
    since=0, volume="stated", sent=None)  # fmt: skip
class ReceiveVolume(Op):
    """A step of a move at its target (ops/receive_volume.py). `group`: the source. `moves` and `attempt` are the ticket.
    `batch`: how many batches came before. `owner`, `owner_in`: see cluster/moves.py."""

    volume: int
    step: int
    name: str = ""
    group: int = 0
    moves: int = 0
    attempt: int = 0
    batch: int = 0
    keys: tuple[bytes, ...] = ()
    values: tuple[bytes, ...] = ()
    deleted: tuple[bytes, ...] = ()
    owner: str = ""
    owner_in: str = ""


@operation("raise_numbers", "ops.receive_volume.raise_numbers", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=False,
    since=0, volume="none", sent=None)  # fmt: skip
class RaiseNumbers(Op):
    """Raise the counters and the versions to those of a move's source."""

    counters: tuple[int, ...]
    version: int
