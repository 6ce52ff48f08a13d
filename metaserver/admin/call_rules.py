"""Which role may make which call of the admin port. A call without a row is refused to everybody (invariant A1).

An administrator may make every call. An operator gets no file names and no data; dumps, state images and the changelog contain
both. A caller with mount grants is confined by the call's handler, which gets a Tenant for it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from keelfs.core.access.grant import NODE, Grant, Mode, Role
from keelfs.core.errors import FsError
from keelfs.core.settings import parse_object
from keelfs.metaserver.access.caller import Caller
from keelfs.metaserver.access.policy import Denied
from keelfs.protos import admin_pb2, changelog_pb2

_SCHEDULE: Final = frozenset({"backup_interval_s", "backup_count"})
_HIDDEN: Final = "(shown to administrators)"


class Rule(NamedTuple):
    roles: tuple[Role, ...] = ()  # besides admin; the first one that the caller has applies
    check: Callable[[Grant, Any], None] | None = None  # of these roles' requests; raises Denied
    hide: Callable[[Any], None] | None = None  # removes file names from the reply to an operator
    exempt: Callable[[str, Any], bool] | None = None  # whether this name needs no grant for this request
    logged: bool = False  # the server logs who made the call
    shows: bool = False  # it changes what mounts see or may do, so it returns when the proxies have applied it


def authorize(method: str, name: str, grants: Sequence[Grant], request: object) -> tuple[Grant, ...]:
    """The grants under which a call runs, all of one role; none if it needs none. Raises Denied."""
    rule = RULES.get(method)
    if rule is None:
        raise Denied(f"no role may call {method}")
    roles = (Role.ADMIN, *rule.roles)
    for role in roles:
        if used := tuple([one for one in grants if one.role is role]):
            if rule.check is not None and role is not Role.ADMIN:
                rule.check(used[0], request)
            return used
    if name and rule.exempt is not None and rule.exempt(name, request):
        return ()
    held = " and ".join(dict.fromkeys(one.role for one in grants))
    has = f"only the role {held}" if held else "no grant that is valid now and from this address"
    raise Denied(
        f"{method} needs the role {' or '.join(roles)}, but {name or 'this certificate'} has {has}; "
        "an administrator can change that with `keelfs grant add`"
    )


def authorize_visit(method: str, visitor: Caller) -> None:
    """Check that a login is good for this call at all. Raises Denied."""
    if method not in VISITS | ACTIONS:
        raise Denied(f"a login is not valid for {method}, because no dashboard makes that call")
    if method in ACTIONS and visitor.looks_only:
        raise Denied("this login allows no actions; create another one with `keelfs token login --allow-actions`")


def volume_named(method: str, request: Any) -> str:
    """The volume whose Raft group has to answer a call; empty if there is none."""
    if method in _OF_VOLUME:
        return str(request.name)
    volume = getattr(getattr(request, "whose", request), "volume", "")
    return volume if isinstance(volume, str) and method not in OF_CATALOG else ""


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
        quota.path = b""
    for recent in reply.stalls:
        recent.stall.place = recent.stall.place.partition(b"/")[0]
    for file in reply.set_aside:
        file.path = file.place = _HIDDEN
    for quarantine in reply.quarantines:
        quarantine.reason = _HIDDEN
    if reply.backup.rehearsal_error:
        reply.backup.rehearsal_error = _HIDDEN
    if reply.backup.rehearsal_warning:  # it may name an imported object, and so a file
        reply.backup.rehearsal_warning = _HIDDEN


def _hide_in_volumes(*volumes: admin_pb2.Volume) -> None:
    for volume in volumes:
        if volume.HasField("quarantine"):
            volume.quarantine.reason = _HIDDEN


def _hide_in_mirror(reply: changelog_pb2.MirrorStatusReply) -> None:
    reply.only[:] = [f"{one.partition('/')[0]}/..." if "/" in one else one for one in reply.only]


def _rows(service: str, methods: str, rule: Rule) -> dict[str, Rule]:
    return {f"{service}.{method}": rule for method in methods.split()}


_OPERATOR, _MIRROR, _MOUNT = (Role.OPERATOR,), (Role.MIRROR,), (Role.MOUNT,)

RULES: Final[dict[str, Rule]] = {
    **_rows("Admin", "DestroyVolume Restore RestoreSnapshot SetJunction AddGrant RevokeGrant", Rule(logged=True, shows=True)),
    **_rows("Admin", "CreateVolume Repair Finalize", Rule(logged=True)),
    **_rows("Admin", "Dump BeginLoad FinishLoad AddMember PromoteMember RemoveMember TransferLeadership", Rule(logged=True)),
    **_rows("Admin", "ListTrash RecentTrash SlicesInUse LoadNodes NoteStall KeptForBackups", Rule()),
    **_rows("Admin", "SetBackups GetBackups DeleteBackup NoteRehearsal", Rule(logged=True)),
    "Admin.ListGroups": Rule(_MIRROR + _OPERATOR),
    "Admin.SetGroup": Rule(logged=True),
    **_rows("Admin", "MoveVolume MoveStep Introduce", Rule()),
    **_rows("Admin", "ReadCatalog SetPlace", Rule()),
    "Admin.ListGrants": Rule(exempt=lambda name, request: bool(request.name == name)),
    "Admin.OwnGrants": Rule(_MIRROR + _OPERATOR + _MOUNT),
    "Admin.Status": Rule(_OPERATOR, hide=_hide_in_status),
    **_rows("Admin", "Checkpoint MarkDigest Digest", Rule(_OPERATOR)),
    "Admin.RunBackup": Rule(_OPERATOR, logged=True),
    "Admin.SetVolume": Rule(_OPERATOR, _only_schedule, _hide_in_volumes, logged=True, shows=True),
    "Admin.Members": Rule(_MIRROR + _OPERATOR),
    "Admin.GetVolume": Rule(_MIRROR + _OPERATOR, hide=_hide_in_volumes),
    "Admin.ListVolumes": Rule(_MIRROR + _OPERATOR, hide=lambda reply: _hide_in_volumes(*reply.volumes)),
    "Admin.SaveImage": Rule(_MIRROR, logged=True),
    "Admin.InodeInfo": Rule(_MIRROR + _MOUNT),
    **_rows("Admin", "Summary ListJunctions GetQuota ListQuotas ReadSnapshots SetQuota", Rule(_MOUNT)),
    **_rows("Admin", "RemoveTree ChangeSnapshots", Rule(_MOUNT, shows=True)),
    **_rows("Activity", "Overview Mounts History Timeline NearlyFull", Rule(_OPERATOR)),  # an operator gets no paths
    "Changelog.Follow": Rule(_MIRROR),
    "Changelog.Watch": Rule(_MOUNT),
    "Changelog.Stat": Rule(_MIRROR + _OPERATOR + _MOUNT),
    **_rows("Mirror", "Promote SetStore", Rule(logged=True)),
    **_rows("Mirror", "Arrived Copied", Rule()),
    "Mirror.Status": Rule(_MIRROR + _OPERATOR, hide=_hide_in_mirror),
    "Mirror.List": Rule(_OPERATOR),
    "Mirror.Report": Rule(_MIRROR),
    **_rows("Mirror", "Replace Follow Forget", Rule(_MIRROR, _may_be_promoted, logged=True)),
    # A replaced source must learn of its successor even if its grants were revoked. Otherwise both would accept writes.
    "Mirror.Standing": Rule(_MIRROR, exempt=lambda name, _: name.startswith(NODE)),
    **_rows("Health", "Check Watch", Rule(_MIRROR + _OPERATOR + _MOUNT)),
    "ServerReflection.ServerReflectionInfo": Rule(_OPERATOR),
}

#: The calls that the first Raft group answers.
OF_CATALOG: Final = frozenset(
    _rows("Admin", "AddGrant RevokeGrant ListGroups SetGroup ReadCatalog SetPlace SetBackups", Rule())
)
#: Besides streams, these read a volume for long, and change nothing.
LONG_READS: Final = frozenset(_rows("Admin", "Summary RecentTrash ReadSnapshots InodeInfo", Rule()))
_OF_VOLUME: Final = frozenset(_rows("Admin", "GetVolume SetVolume DestroyVolume", Rule()))

#: The calls that a dashboard may make for a visitor: for its pages, and for its actions.
VISITS: Final = frozenset(
    {"Admin.OwnGrants", "Admin.Status", "Admin.Members", "Admin.ListVolumes", "Admin.ListQuotas", "Admin.Summary"}
    | {"Admin.ListGroups"}
    | {"Admin.RecentTrash", "Admin.ReadSnapshots", "Changelog.Stat", "Changelog.Watch", "Mirror.Status", "Mirror.List"}
    | {"Activity.Overview", "Activity.Mounts", "Activity.History", "Activity.Timeline", "Activity.NearlyFull"}
)
ACTIONS: Final = frozenset(
    {"Admin.RunBackup", "Admin.SetQuota", "Admin.TransferLeadership", "Admin.Restore", "Admin.ListTrash", "Admin.InodeInfo"}
    | {"Admin.ChangeSnapshots", "Admin.RestoreSnapshot"}
)
