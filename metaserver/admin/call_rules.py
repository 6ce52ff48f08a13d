"""Which role may make which call of the admin port. A call that is not in RULES is always refused (invariant A1).

An administrator may make every call. An operator must see neither file names nor data, and so gets no dumps, state images or
changelog records. For a caller with mount grants, the handler receives a Tenant, which it uses to confine the call to the
granted directories.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from keelfs.core.access.grant import NODE, Grant, Mode, Role
from keelfs.core.errors import FsError
from keelfs.core.settings import parse_object
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.access.policy import Denied
from keelfs.metaserver.errors import AdminError
from keelfs.protos import admin_pb2, changelog_pb2, meta_service_pb2

#: The most requests in a batch. It must not exceed the number of concurrent calls that a token may have (gate.py).
BATCH_REQUESTS_MAX: Final = 128
_SCHEDULE: Final = frozenset({"backup_interval_s", "backup_count"})
_HIDDEN: Final = "(shown to administrators)"


class CallRule(NamedTuple):
    roles: tuple[Role, ...] = ()  # the roles allowed besides admin; the first one that the caller has applies
    check: Callable[[Grant, Any], None] | None = None  # restricts the requests of these roles; raises Denied
    hide: Callable[[Any], None] | None = None  # removes file names from the reply to an operator
    exempt: Callable[[str, Any], bool] | None = None  # whether this name needs no grant for this request
    logged: bool = False  # the server logs who made the call
    awaits_proxies: bool = False  # the reply waits until the proxies have applied the change, because it affects mounts
    public: bool = False  # the call accepts a token, and any node relays the call to the volume's Raft group
    at_leader: bool = False  # for a public call: relay it to the leader of that Raft group
    # A mirror forwards this unary call to the owner (forwarding.py). Calls that change grants, volumes or the cluster are not
    # forwarded, because a mirror's key must not be able to make them.
    forwarded: bool = False
    mirror_can_answer: bool = False  # for a forwarded call that only reads: the mirror answers if the owner does not


def authorize(method: str, name: str, grants: Sequence[Grant], request: object) -> tuple[Grant, ...]:
    """Return the grants under which a call runs, which all have the same role; none if the call is exempt. Raises Denied."""
    rule = RULES.get(method)
    if rule is None:
        raise Denied(f"no role may call {method}")
    roles = (Role.ADMIN, *rule.roles)
    for role in roles:
        if matching := tuple([grant for grant in grants if grant.role is role]):
            if rule.check is not None and role is not Role.ADMIN:
                rule.check(matching[0], request)
            return matching
    if name and rule.exempt is not None and rule.exempt(name, request):
        return ()
    own_roles = " and ".join(dict.fromkeys(grant.role for grant in grants))
    nothing = "no grant that is valid now and from this address, or its directory was replaced"
    rights = f"only the role {own_roles}" if own_roles else nothing
    raise Denied(
        f"{method} needs the role {' or '.join(roles)}, but {name or 'this certificate'} has {rights}; "
        "an administrator can change that with `keelfs grant add`"
    )


def authorize_visit(method: str, visitor: RemoteCaller) -> None:
    """Check that a dashboard login may be used for this method. Raises Denied."""
    if method not in VISITS | ACTIONS:
        raise Denied(f"a login is not valid for {method}, because no dashboard makes that call")
    if method in ACTIONS and visitor.looks_only:
        raise Denied("this login allows no actions; create another one with `keelfs token login --allow-actions`")


def volume_named(method: str, request: Any) -> str:
    """Return the volume that a request names, whose Raft group must answer the call; "" if there is none."""
    if method in _OF_VOLUME:
        return str(request.name)
    volume = getattr(getattr(request, "account", request), "volume", "")
    return volume if isinstance(volume, str) and method not in OF_CATALOG else ""


def calls_in(request: object) -> int:
    """Return as how many calls a request counts. Raises AdminError for a batch with too many."""
    count = len(request.requests) if isinstance(request, meta_service_pb2.BatchRequest) else 1
    if count > BATCH_REQUESTS_MAX:
        raise AdminError(errno.E2BIG, "bad-request", f"the batch has {count} requests; the limit is {BATCH_REQUESTS_MAX}")
    return max(count, 1)


def _only_schedule(_: Grant, request: admin_pb2.SetVolumeRequest) -> None:
    try:
        changes = parse_object(request.settings_json)
    except FsError:
        changes = None
    if changes is None or not changes.keys() <= _SCHEDULE:
        raise Denied("an operator may change only --backup-interval and --backups; ask an administrator")


def _may_be_promoted(grant: Grant, _: object) -> None:
    if grant.mode is not Mode.READ_WRITE:
        raise Denied(f"the mirror grant of {grant.name} is {grant.mode}, and this needs a read-write one")


def _hide_in_status(reply: admin_pb2.StatusReply) -> None:
    for quota in reply.soft_exceeded:
        quota.path, quota.raw_path = "", b""
    for overhead in reply.overheads:
        overhead.path = b""
    for recent in reply.stalls:
        recent.stall.place = recent.stall.place.partition(b"/")[0]
    for file in reply.set_aside:
        file.path = file.place = _HIDDEN
    if reply.backup.rehearsal_error:
        reply.backup.rehearsal_error = _HIDDEN
    if reply.backup.rehearsal_warning:  # the warning may contain the key of an imported object, which reveals a file name
        reply.backup.rehearsal_warning = _HIDDEN


def _hide_in_mirror(reply: changelog_pb2.MirrorStatusReply) -> None:
    reply.only[:] = [f"{path.partition('/')[0]}/..." if "/" in path else path for path in reply.only]
    reply.only_by_inode[:] = [f"{path.partition('/')[0]}//..." if "//" in path else path for path in reply.only_by_inode]


def _rows(service: str, methods: str, rule: CallRule) -> dict[str, CallRule]:
    return {f"{service}.{method}": rule for method in methods.split()}


_OPERATOR, _MIRROR, _MOUNT = (Role.OPERATOR,), (Role.MIRROR,), (Role.MOUNT,)

META: Final = frozenset(f"Meta.{method.name}" for method in meta_service_pb2.DESCRIPTOR.services_by_name["Meta"].methods)

RULES: Final[dict[str, CallRule]] = {
    **dict.fromkeys(META, CallRule(_MOUNT, public=True, at_leader=True)),
    **_rows("Admin", "DestroyVolume AddGrant RevokeGrant", CallRule(logged=True, awaits_proxies=True)),
    **_rows("Admin", "Restore RestoreSnapshot SetJunction", CallRule(logged=True, awaits_proxies=True, forwarded=True)),
    "Admin.RestoreRemoved": CallRule(logged=True, forwarded=True),
    **_rows("Admin", "CreateVolume Repair Finalize KeepLeadership", CallRule(logged=True)),
    **_rows(
        "Admin", "Dump BeginLoad FinishLoad AddMember PromoteMember RemoveMember TransferLeadership", CallRule(logged=True)
    ),
    **_rows("Admin", "ListTrash RecentTrash SlicesInUse LoadNodes NoteStall KeptForBackups KeptData JudgeMarks", CallRule()),
    **_rows("Admin", "SetBackups GetBackups DeleteBackup ReleaseDeletions NoteRehearsal", CallRule(logged=True)),
    "Admin.ListDumps": CallRule(),
    "Admin.ReleaseDump": CallRule(logged=True),
    "Admin.ListGroups": CallRule(_MIRROR + _OPERATOR),
    "Admin.SetGroup": CallRule(logged=True),
    **_rows("Admin", "MoveVolume AbortMove GetMove MoveStep Introduce", CallRule()),
    **_rows("Admin", "ReadCatalog SetPlace", CallRule()),
    "Admin.ListGrants": CallRule(exempt=lambda name, request: bool(request.name == name)),
    "Admin.RevokeToken": CallRule(_MOUNT, awaits_proxies=True, forwarded=True),
    "Admin.MissingCopies": CallRule(_MOUNT, forwarded=True),
    "Admin.ReleaseBallast": CallRule(logged=True),
    "Admin.OwnGrants": CallRule(_MIRROR + _OPERATOR + _MOUNT),
    "Admin.Status": CallRule(_OPERATOR, hide=_hide_in_status),
    **_rows("Admin", "Checkpoint MarkDigest Digest", CallRule(_OPERATOR)),
    "Admin.EvictSession": CallRule(_OPERATOR, logged=True),
    "Admin.DismissLostChanges": CallRule(logged=True),  # only administrators see the paths that must be checked
    **_rows("Admin", "RunBackup FlushBackups", CallRule(_OPERATOR, logged=True)),
    "Admin.SetVolume": CallRule(_OPERATOR, _only_schedule, logged=True, awaits_proxies=True),
    "Admin.Members": CallRule(_MIRROR + _OPERATOR),
    "Admin.GetVolume": CallRule(_MIRROR + _OPERATOR),
    "Admin.ListVolumes": CallRule(_MIRROR + _OPERATOR),
    "Admin.RecallFiles": CallRule(_MOUNT, forwarded=True),
    "Admin.Scan": CallRule(_MOUNT),
    "Admin.SaveImage": CallRule(_MIRROR, logged=True),
    "Admin.InodeInfo": CallRule(_MIRROR + _MOUNT),
    **_rows("Admin", "Summary ListJunctions ReadSnapshots", CallRule(_MOUNT)),
    **_rows("Admin", "GetQuota ListQuotas", CallRule(_MOUNT, public=True, at_leader=True)),
    "Admin.SetQuota": CallRule(_MOUNT, public=True, at_leader=True, forwarded=True),
    **_rows("Admin", "RemoveTree ChangeSnapshots", CallRule(_MOUNT, awaits_proxies=True, forwarded=True)),
    **_rows("Activity", "Overview Mounts History Timeline NearlyFull", CallRule(_OPERATOR)),  # an operator gets no paths
    **_rows("Admin", "SetPolicy RunPolicies", CallRule(_MOUNT, logged=True, awaits_proxies=True, forwarded=True)),
    "Admin.ListPolicies": CallRule(_MOUNT, forwarded=True, mirror_can_answer=True),  # only the owner knows the last passes
    "Admin.PreviewPolicy": CallRule(_MOUNT),
    "Changelog.Follow": CallRule(_MIRROR),
    "Changelog.Sync": CallRule(_MOUNT, public=True, at_leader=True),
    "Changelog.Watch": CallRule(_MOUNT, public=True),
    "Changelog.Stat": CallRule(_MIRROR + _OPERATOR + _MOUNT, public=True),
    **_rows("Mirror", "Promote Proceed HandOver SetStore", CallRule(logged=True)),
    **_rows("Mirror", "Arrived Digests Copied Surveyed FindFiles", CallRule()),
    "Mirror.Status": CallRule(_MIRROR + _OPERATOR, hide=_hide_in_mirror),
    "Mirror.List": CallRule(_OPERATOR),
    "Mirror.Report": CallRule(_MIRROR),
    **_rows("Mirror", "Replace Follow Forget", CallRule(_MIRROR, _may_be_promoted, logged=True)),
    # Any node may make this call without a grant. A replaced source must learn of the promotion even if its grants were
    # revoked. Otherwise the old and the new source would both accept writes.
    "Mirror.Standing": CallRule(_MIRROR, exempt=lambda name, _: name.startswith(NODE)),
    **_rows("Health", "Check Watch", CallRule(_MIRROR + _OPERATOR + _MOUNT, public=True)),
    "ServerReflection.ServerReflectionInfo": CallRule(_MIRROR + _OPERATOR + _MOUNT, public=True),
}

PUBLIC: Final = frozenset(method for method, rule in RULES.items() if rule.public)
FORWARDED: Final = frozenset(method for method, rule in RULES.items() if rule.forwarded)
#: The calls that the first Raft group answers.
OF_CATALOG: Final = frozenset(
    _rows("Admin", "AddGrant RevokeGrant RevokeToken ListGroups SetGroup ReadCatalog SetPlace SetBackups", CallRule())
)
#: The calls that change a volume, the backups or the objects, or that let their caller delete objects. They wait while a source
#: waits for its mirrors. The write queue would postpone their operations too, but some have other effects before.
OF_OWNER: Final = frozenset(
    _rows(
        "Admin",
        "CreateVolume SetVolume DestroyVolume BeginLoad LoadNodes FinishLoad MoveVolume AbortMove MoveStep Repair Finalize "
        "RestoreRemoved "
        "Restore RestoreSnapshot ChangeSnapshots RemoveTree SetJunction SetQuota SetPolicy RunPolicies RecallFiles "
        "SetBackups RunBackup FlushBackups DeleteBackup ReleaseDeletions NoteRehearsal SlicesInUse JudgeMarks ReleaseDump",
        CallRule(),
    )
) | {"Mirror.HandOver"}
#: The unary calls that may read a volume for a long time. They change no file.
LONG_READS: Final = frozenset(
    _rows("Admin", "Summary RecentTrash ReadSnapshots InodeInfo ListPolicies RecallFiles", CallRule())
)
_OF_VOLUME: Final = frozenset(_rows("Admin", "GetVolume SetVolume DestroyVolume", CallRule()))

#: The calls that a dashboard may make for a visitor: VISITS to show pages, and ACTIONS when the visitor changes something.
VISITS: Final = frozenset(
    {"Admin.OwnGrants", "Admin.Status", "Admin.Members", "Admin.ListVolumes", "Admin.ListQuotas", "Admin.Summary"}
    | {"Admin.ListGroups", "Admin.Scan", "Admin.GetQuota"}
    | {"Admin.RecentTrash", "Admin.ReadSnapshots", "Changelog.Stat", "Changelog.Watch", "Mirror.Status", "Mirror.List"}
    | {"Activity.Overview", "Activity.Mounts", "Activity.History", "Activity.Timeline", "Activity.NearlyFull"}
)
ACTIONS: Final = frozenset(
    {"Admin.RunBackup", "Admin.SetQuota", "Admin.TransferLeadership", "Admin.Restore", "Admin.ListTrash", "Admin.InodeInfo"}
    | {"Admin.ChangeSnapshots", "Admin.RestoreSnapshot", "Admin.KeepLeadership", "Admin.RestoreRemoved"}
)
