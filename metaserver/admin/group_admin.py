"""The administrative calls about Raft groups and the catalog (docs/internals/groups.md). call_rules.py sends all of them to the
first group."""

from __future__ import annotations

import asyncio
import errno
from typing import Final

from keelfs.base.log import get_logger
from keelfs.core import entry as ops
from keelfs.core.cluster import catalog, positions
from keelfs.core.cluster.catalog import FIRST, How, Place
from keelfs.core.numbers import GROUPS_MAX
from keelfs.metaserver.admin.base_service import answering
from keelfs.metaserver.admin.call import Call
from keelfs.metaserver.admin.cluster_admin import ClusterAdmin
from keelfs.metaserver.errors import AdminError, require_success
from keelfs.metaserver.groups import addresses, original, referrals
from keelfs.metaserver.groups.original import Original
from keelfs.metaserver.leader.leadership import Leadership
from keelfs.metaserver.replica.node_state import NodeState
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import admin_pb2

_log = get_logger(__name__)

_PORT_MAX: Final = 65535
#: The first group keeps to its own numbers before another one takes any.
_BEGINNING: Final[tuple[ops.Op, ...]] = (ops.JoinCatalog(FIRST, ()), ops.SetGroup(FIRST, (), "", False))


class GroupAdmin(ClusterAdmin):
    """The part of AdminService about Raft groups."""

    def __init__(self, resources: ServerResources, leadership: Leadership, local: NodeState) -> None:
        super().__init__(resources, leadership, local)
        self._setting_group = asyncio.Lock()  # two new groups must not get the same number

    @answering
    async def ListGroups(self, request: admin_pb2.ListGroupsRequest, context: object) -> admin_pb2.ListGroupsReply:
        if request.local:
            return admin_pb2.ListGroupsReply(groups=self._known_groups(), own=self._resources.config.group)
        leader_state = self._leader_state() if request.at_leader else self._leadership.leader_state
        kept = leader_state.catalog if leader_state is not None and isinstance(leader_state.catalog, Original) else None
        return admin_pb2.ListGroupsReply(groups=original.described(self._resources, kept))

    @answering
    async def SetGroup(self, request: admin_pb2.SetGroupRequest, call: Call) -> admin_pb2.RaftGroup:
        async with self._setting_group:
            writes = self._leader_state().writes
            await self._finalize_if_new(call)
            op = self._group_wanted(request)
            for step in (op,) if catalog.group(self._txn, FIRST) else (*_BEGINNING, op):
                require_success(await writes.call(step, by=call.identity))
        _log.info("Raft group set", number=op.number, nodes=op.nodes, draining=op.draining)
        return next(one for one in original.described(self._resources, self._original()) if one.number == op.number)

    def _group_wanted(self, request: admin_pb2.SetGroupRequest) -> ops.SetGroup:
        """Check a request, and build its operation. A new group's founder is this node, if a member, or else its first node."""
        members, known = {one.name: one for one in self._resources.members()}, catalog.groups(self._txn)
        number, nodes = request.number or max(len(known), FIRST) + 1, tuple(dict.fromkeys(request.nodes))
        ports = [addresses.shifted(at, FIRST, number) for one in members.values() for at in (one.client, one.admin, one.peer)]
        in_part = ", ".join(one.cluster[:8] for one in positions.all_positions(self._txn) if one.holdings.in_part and not known)
        refusals = {
            f"the mirror {in_part} was created with --volume, and cannot follow several Raft groups. Stop it, and run `keelfs "
            "mirror forget`; a new mirror with --store and --only copies the data of single volumes": in_part,
            f"a cluster has at most {GROUPS_MAX} Raft groups": number > GROUPS_MAX,
            f"there is no Raft group {number}; `keelfs cluster group list` shows them": number > max(len(known), FIRST) + 1,
            "the first Raft group is on all nodes; change them with `keelfs cluster add`": number == FIRST and nodes,
            f"--nodes names an unknown node. The cluster has {', '.join(members)}; add others with `keelfs cluster add`": (
                set(nodes) - set(members)
            ),
            f"the ports of Raft group {number} would be above {_PORT_MAX}": any(
                int(at.rpartition(":")[2]) > _PORT_MAX for at in ports if at
            ),
        }
        if why := next((text for text, applies in refusals.items() if applies), ""):
            raise AdminError(errno.EINVAL, "refused", why)
        before, own = catalog.group(self._txn, number), self._resources.config.name
        founder = members[nodes[0]].incarnation if nodes and own not in nodes else self._resources.replicator.identity.node_id
        return ops.SetGroup(number, nodes, before.founder if before is not None else founder, request.draining)

    @answering
    async def ReadCatalog(self, request: admin_pb2.ReadCatalogRequest, context: object) -> admin_pb2.ReadCatalogReply:
        kept = self._original()
        await self._current()  # a deposed leader must not take a group's copy back
        return await kept.answer(request)

    @answering
    async def SetPlace(self, request: admin_pb2.SetPlaceRequest, call: Call) -> admin_pb2.SetPlaceReply:
        name, writes = request.name[:256], self._leader_state().writes
        op = Place(request.group, request.moves, request.created_ns).op(name, How.RELEASE if request.release else How.REGISTER)
        result = await writes.call(op, by=call.identity)
        if result.errno == errno.EEXIST and (here := catalog.local_place(self._txn, name)) is not None:
            # The first group's own volumes have no place. Record one, so that the caller learns that its volume is outdated.
            await writes.call(here.op(name, How.REGISTER))
        require_success(result)
        return admin_pb2.SetPlaceReply()

    async def _place(self, name: str, wanted: int = 0) -> None:
        """Return if this group is to create the volume. Otherwise raise a referral, to the first group or from it."""
        kept, own = self._leader_state().catalog, self._resources.config.group
        if not referrals.has_groups(self._resources):
            if wanted > FIRST:
                raise AdminError(errno.EINVAL, "refused", "this cluster has one Raft group; see `keelfs cluster group add`")
            return
        if isinstance(kept, Original):
            if (home := await kept.reserve(name, wanted)) != own:
                raise referrals.for_call(self._resources, home)
        elif catalog.local_place(self._txn, name) is None and not (catalog.may_create(self._txn, name) and wanted in (0, own)):
            await kept.settle(name)  # the place may be that of a destroyed volume
            raise referrals.for_call(self._resources, FIRST)
