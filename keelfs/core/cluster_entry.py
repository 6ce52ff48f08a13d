"""The operations about a whole cluster: its grants, format, backups, Raft groups, moves and mirrors. entry.py exports them."""

from __future__ import annotations

from dataclasses import field

from keelfs.core.declaration import Despite, DiskUse, Does, Op, operation


@operation("add_grant", "access.grant_table.add", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class AddGrant(Op):
    grant_json: str
    replaces_json: str = ""  # if set, only while exactly this grant is stored


@operation("revoke_grant", "access.grant_table.revoke", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class RevokeGrant(Op):
    """Revoke the grant of `name` with this role, volume and path. Without a role, revoke all grants of `name`."""

    name: str
    role: str = ""
    volume_name: str = ""
    path: bytes = b""


@operation("revoke_token", "access.revoked_tokens.revoke", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class RevokeToken(Op):
    """Revoke a token.

    `now_s` is the time against which the proposer checks the expiry of tokens. Unlike the entry's time, it does not follow a
    jump of the clock.
    """

    token: str  # its ID
    expires_s: int
    now_s: int


@operation("skip_numbers", "cluster.forks.skip", Does.NOTHING, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE | Despite.MOVE,
    visible=False, since=0, volume="none", sent=None)  # fmt: skip
class SkipNumbers(Op):
    """Skip inode and slice numbers; at a fork of the state, session numbers too (cluster/forks.py)."""

    distance: int
    is_fork: bool = False


@operation("raise_format", "ops.raise_format.apply", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class RaiseFormat(Op):
    format: int


@operation("set_backups", "cluster.backups.set_backups", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class SetBackups(Op):
    """Configure the cluster's backups. The fields are those of BackupSettings (cluster/backups.py)."""

    archive: str
    store: str
    secret: bytes = field(repr=False)
    since_s: int


@operation("note_rehearsal", "cluster.backups.note_rehearsal", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=False,
    since=0, volume="none", sent=None)  # fmt: skip
class NoteRehearsal(Op):
    """Record the result of a rehearsed restore from this archive."""

    archive: str
    error: str
    warning: str
    unchecked_backups: int
    newest_volume_ns: int = 0  # since format 11


@operation("note_lag", "cluster.backups.note_lag", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=False, since=0,
    volume="none", sent=None)  # fmt: skip
class NoteLag(Op):
    """Tell the next leader that the backups of `cluster` lack the changes since the time of day `since_ns`, or none if it is 0.

    Without `cluster`, the note is about this mirror's own lag. It is then only in the changelog, because the state must stay
    equal to the source's.
    """

    cluster: str
    since_ns: int
    has_state: bool = False  # the backups have a complete earlier state


@operation("release_deletions", "cluster.backups.release_deletions", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True,
    since=0, volume="none", sent=None)  # fmt: skip
class ReleaseDeletions(Op):
    """Let the slices that a volume has queued so far be deleted, although the latest backup may still need them."""

    volume: int


@operation("set_group", "cluster.catalog.set_group", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class SetGroup(Op):
    """Store a Raft group in the catalog. The fields are those of Group (cluster/catalog.py)."""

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
    counters: tuple[int, ...]  # the counters of the first Raft group


@operation("end_mirror", "cluster.mirror.end", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=True, since=0, volume="none",
    sent=None)  # fmt: skip
class EndMirror(Op):
    """Promote this mirror, so that it replaces its source.

    - `cluster`: this cluster's own ID.
    - `source`: the addresses of the source's nodes. If empty, the addresses in the state apply.
    - `index`, `digest`: identify the last record of the source that this mirror has.
    - `store`: if set, the new object store of the volumes in `only`, or of all volumes if `only` is empty.
    - `whole`: whether `store` has all data. If not, missing data is read from the previous store.
    - `spread`: how far the inode, slice and session counters skip ahead, beyond the minimum for a fork.
    - `former_store`: set only in a switchover, to the `store` of the source's Fence.
    """

    cluster: str = ""
    source: str = ""
    index: int = 0
    digest: bytes = b""
    store: str = ""
    whole: bool = False
    only: tuple[str, ...] = ()
    spread: int = 0
    former_store: str = ""


@operation("mirror_store", "cluster.mirror.set_store", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class MirrorStore(Op):
    """Set a mirror's own object store, or record how far the data has been copied to it.

    The store holds all data that the source's records up to `index` refer to. An index of 0 means that the store is new.
    """

    url: str  # empty = the mirror has no store of its own
    index: int = 0
    now_ns: int = 0
    only: tuple[str, ...] = ()  # for a new store: the volumes whose data is copied to it; empty = all
    incomplete: tuple[int, ...] = ()  # the IDs of the volumes with blocks that could not be copied


@operation("mirror_source", "cluster.mirror.relocate", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class MirrorSource(Op):
    """Record new admin addresses for the mirror's source, whose ID is `cluster`."""

    cluster: str
    source: str  # separated by commas
    through: str = ""  # if set, only the addresses of the intermediate mirror change, to these


@operation("note_mirror", "cluster.positions.note", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=False, since=0,
    volume="none", sent=None)  # fmt: skip
class NoteMirror(Op):
    """Record that the mirror with the ID `cluster` has all entries up to `index`, which was written at `now_ns`."""

    cluster: str
    source: str  # the admin addresses of its nodes, separated by commas
    index: int
    now_ns: int
    node: str = ""  # the identity that has reported this
    # The fields of positions.Holdings:
    site: str = ""
    announced: bool = False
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
    """Make this cluster refuse all changes, because the cluster with the ID `cluster` has replaced it in `epoch`.

    `source` has the admin addresses of that successor. The successor has this cluster's records up to `index`, or all records
    before this entry if `index` is 0.
    """

    epoch: int
    cluster: str
    source: str
    index: int
    digest: bytes
    clients: str = ""  # the client addresses of the successor's nodes
    # These are set only in a switchover: this cluster's ID, and the object store and site name that it will have as a mirror.
    own_cluster: str = ""
    store: str = ""
    site: str = ""


@operation("leave_volume", "ops.leave_volume.apply", Does.NOTHING, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE | Despite.MOVE,
    visible=False, since=0, volume="stated", sent=None)  # fmt: skip
class LeaveVolume(Op):
    """Apply one step of a volume's move, in the Raft group that the volume leaves (ops/leave_volume.py).

    `group` is the target group, and `batches` the number of batches that the target has received. `keys` are the keys to
    remove, and `why` is the reason for an abort. `created_ns` is the volume's creation time, for the step OUTDATED.
    """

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
    """Apply one step of a volume's move, in the Raft group that receives the volume (ops/receive_volume.py).

    `group` is the group that the volume comes from. `moves` and `attempt` together identify this attempt of the move, and
    `batch` is the number of earlier batches. cluster/moves.py explains `owner` and `owner_in`.
    """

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
    """Raise this Raft group's counters and version to those of the group from which a volume is moving here."""

    counters: tuple[int, ...]
    version: int
