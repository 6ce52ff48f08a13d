"""Adds and changes the Raft groups of a running cluster, and waits until the nodes have followed (group_keeper.py).

Every step may be repeated. A wait that ends early changes nothing: the nodes go on by themselves.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import time
from typing import TYPE_CHECKING, Final

from keelfs.admin.node import group_rules, joining
from keelfs.admin.volume import relocation
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.volume_url import parse_address
from keelfs.core.cluster.catalog import FIRST
from keelfs.metaserver.groups.addresses import shifted

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from keelfs.admin_client import AdminClient
    from keelfs.protos import admin_pb2

_POLL_S: Final = 0.2
_TELL_S: Final = 10.0
_CONNECT_S: Final = 0.3


def chosen(client: AdminClient, group: int | None) -> dict[int, AdminClient]:
    """The clients of one group, or of all. Raises ClientError."""
    return client.each_group() if group is None else {group: client.of_group(group)}


@contextlib.contextmanager
def named(group: int, all_groups: Collection[int]) -> Iterator[None]:
    """Let an error name its group, unless the first is the only one."""
    try:
        yield
    except ClientError as error:
        if list(all_groups) == [FIRST]:
            raise
        raise ClientError(f"Raft group {group}: {error}", exit_code=error.exit_code, errno=error.errno) from error


def led(client: AdminClient) -> admin_pb2.MembersReply:
    """The members of the client's group as its leader sees them. Raises ClientError."""
    reply = client.members(at_leader=True)
    if reply.leader != reply.name and (leader := joining.find(reply, reply.leader)) is not None:
        with contextlib.closing(client.elsewhere([leader.admin], hurried=True)) as there:
            reply = there.members()
    if reply.leader != reply.name:
        raise ClientError("it has no leader", exit_code=ExitCode.UNAVAILABLE)
    return reply


def record(client: AdminClient, group: int) -> admin_pb2.RaftGroup:
    """The catalog's record of a Raft group. Raises ClientError if there is none."""
    found = next((one for one in client.groups(at_leader=True) if one.number == group), None)
    if found is None:
        why = "this cluster has one Raft group" if group == FIRST else f"there is no Raft group {group}"
        raise ClientError(f"{why}; see `keelfs cluster group list`", exit_code=ExitCode.USAGE)
    return found


def add_up_to(client: AdminClient, count: int) -> None:
    """Add groups on all nodes until there are `count`. Raises ClientError."""
    for number in range(max(len(client.groups(at_leader=True)), FIRST) + 1, count + 1):
        client.set_group(number)  # by its number, so that two callers add no more than one


def add(client: AdminClient, nodes: Sequence[str], tell: Callable[[str], None]) -> int:
    """Put a drained, empty group back to use, or else add one. Returns its number. Raises ClientError."""
    known = client.groups(at_leader=True)
    for one in known:
        if one.draining and not one.volumes and (one.number != FIRST or not nodes):
            return client.set_group(one.number, nodes=nodes).number
    number = max(len(known), FIRST) + 1
    for member in led(client).members:
        if member.name in nodes and not member.reachable:  # if the founder never came back, the group would never start
            raise ClientError(f"node {member.name} is not connected; start it before you give it a new Raft group")
        for address in (member.client, member.admin, member.peer) if member.name in (nodes or [member.name]) else ():
            if address and _listens(there := shifted(address, FIRST, number)):
                tell(f"warning: Raft group {number} needs {there}, but another program listens there; free that port")
    return client.set_group(nodes=nodes).number


def _listens(address: str) -> bool:
    try:
        at = parse_address(address)
        socket.create_connection((at.host, at.port), _CONNECT_S).close()
    except (OSError, ClientError):
        return False
    return True


def await_nodes(
    client: AdminClient, timeout_s: float, tell: Callable[[str], None], *, group: int | None = None, node: str = ""
) -> None:
    """Wait until one further group, or each, serves and has the members that it should. `node`: wait only for this member.
    Nodes that are down are not waited for. Raises ClientError, with exit code PARTIAL after `timeout_s` without progress."""
    if not client.groups(at_leader=True):
        return
    is_mirror = client.mirror_status().is_mirror
    seen: set[str] = set()
    until_s = told_s = time.monotonic()
    while waits := _waits(client, group, node, is_mirror=is_mirror):
        if waits not in seen:
            seen.add(waits)
            until_s = time.monotonic() + timeout_s
        if time.monotonic() > until_s:
            why = f"no progress within {timeout_s:g} s: {waits}. The nodes keep trying, and their logs say why"
            raise ClientError(why, exit_code=ExitCode.PARTIAL)
        if time.monotonic() > told_s + _TELL_S:
            told_s = time.monotonic()
            tell(f"waiting: {waits}")
        time.sleep(_POLL_S)


def _waits(client: AdminClient, group: int | None, node: str, *, is_mirror: bool) -> str:
    """What the first incomplete group lacks; "" if none lacks anything."""
    number = FIRST
    try:
        first, clients = led(client), client.each_group()
        for one in client.groups(at_leader=True)[1:]:
            is_elsewhere = node and one.nodes and node not in one.nodes and not is_mirror
            if group in (None, number := one.number) and not is_elsewhere:
                if number not in clients or not (one.answers or is_mirror):
                    return f"Raft group {number} does not answer"
                if lack := _lack(() if is_mirror else one.nodes, first, led(clients[number]), node):
                    return f"Raft group {number}: {lack}"
    except ClientError as error:
        if error.exit_code == ExitCode.DENIED:
            raise
        return f"Raft group {number}: {error}"
    return ""


def _lack(nodes: Sequence[str], first: admin_pb2.MembersReply, own: admin_pb2.MembersReply, node: str) -> str:
    roles = {one.name: one.voter for one in first.members}
    awaited = {one.name for one in first.members if one.reachable and node in ("", one.name)}
    for name, votes in group_rules.wanted(nodes, roles).items():
        member = joining.find(own, name)
        if name in awaited and (member is None or not member.reachable):
            return f"node {name} has not joined"
        if name in awaited and member is not None and member.voter < votes:
            return joining.image_text(name, member.image) if member.HasField("image") else f"node {name} has no vote yet"
    leaving = "" if node else group_rules.surplus(nodes, roles, own)
    return leaving and f"node {leaving} has not left"


def with_member(client: AdminClient, name: str) -> dict[int, AdminClient]:
    """The further groups that have this member, or that do not answer. Raises ClientError."""
    found = {number: one for number, one in client.each_group().items() if number != FIRST}
    for number, one in list(found.items()):
        with contextlib.suppress(ClientError):
            if joining.find(led(one), name) is None:
                del found[number]
    return found


def require_not_last(clients: Mapping[int, AdminClient], name: str) -> None:
    """Check that none of these groups has the node as its only voter. Raises ClientError."""
    for number, client in clients.items():
        try:
            voters = [one.name for one in client.members().members if one.voter]
        except ClientError:
            voters = [name]
        if voters == [name]:
            raise ClientError(
                f"Raft group {number} has no other voter than {name}, or none answers. Start its nodes, or give it others "
                f"with: keelfs cluster group set {number} --nodes NAMES. If they are lost, remove the node with --force, "
                "and restore the group"
            )


def remove_node(clients: Mapping[int, AdminClient], name: str, *, force: bool) -> None:
    """Remove a node that has left the first group from these too. Raises ClientError."""
    failures = []
    for number, client in clients.items():
        try:
            _remove(client, name, force=force)
        except ClientError as error:
            failures.append(f"Raft group {number}: {error}")
    if failures:
        why = f"node {name} has left the cluster, but not all Raft groups; repeat the command when they work"
        raise ClientError("\n".join([why, *failures]), exit_code=ExitCode.PARTIAL)


def _remove(client: AdminClient, name: str, *, force: bool) -> None:
    """Remove a member, retrying while the group is busy. Its leader may be removing the same node."""
    until_s = time.monotonic() + _TELL_S
    while True:
        try:
            client.remove_member(name, force=force)
            return
        except ClientError as error:
            if joining.find(led(client), name) is None:
                return
            if error.errno != errno.EBUSY or time.monotonic() > until_s:
                raise
        time.sleep(_POLL_S)


def half_moves(client: AdminClient) -> Iterator[str]:
    """Signs that the groups disagree about a move, as those of a mirror may. Groups that do not answer are left out."""
    owners: dict[int, int] = {}
    clients = client.each_group()
    for one in client.groups(at_leader=True):
        try:
            volumes = clients[one.number].own_volumes()
        except ClientError:
            continue
        if len(volumes) < one.volumes:
            yield f"the catalog lists {one.volumes} volumes in Raft group {one.number}, which has only {len(volumes)}"
        for volume in volumes:
            if (other := owners.setdefault(volume.id, one.number)) != one.number:
                yield f"volume {volume.name} is in the Raft groups {other} and {one.number}"


def drain(client: AdminClient, group: int, tell: Callable[[str], None]) -> None:
    """Give the group no new volumes, and move its volumes to the least loaded others. Raises ClientError. A failure undoes the
    mark, because no command clears it while the group has volumes."""
    if (before := record(client, group)).damaged:
        raise ClientError(f"the record of Raft group {group} is damaged; first run `keelfs cluster group set {group} --nodes`")
    if all(one.draining or one.number == group for one in client.groups(at_leader=True)):
        raise ClientError("no other Raft group takes volumes; add one with `keelfs cluster group add`")
    client.set_group(group, nodes=before.nodes, draining=True)
    try:
        _move_all(client, group, tell)
    except ClientError as error:
        state = "still gets no new volumes"
        with contextlib.suppress(ClientError):
            if not before.draining:
                client.set_group(group, nodes=record(client, group).nodes)
                state = "gets new volumes again"
        why = f"Raft group {group} is not drained, and {state}; remove the cause, and repeat the command"
        raise ClientError(f"{why}\n{error}", exit_code=error.exit_code) from error


def _move_all(client: AdminClient, group: int, tell: Callable[[str], None]) -> None:
    from keelfs.metaserver.groups.original import burden  # imports much of the server

    source, failures = client.of_group(group), []
    for name in source.own_list().unlisted:  # the mark does not stop a volume that is paused on its way here
        relocation.await_arrival(client, name, group, tell)
    for volume in source.own_volumes():
        try:
            takers = [one for one in client.groups(at_leader=True) if one.answers and not one.draining]
            if not takers:
                raise ClientError("no other Raft group answers")
            status = client.move_status(volume.name)
            if status.group == group:
                target = relocation.destination(status) or min(takers, key=burden).number  # it may be leaving already
                tell(f"moving volume {volume.name} to Raft group {target}")
                relocation.move(client, volume.name, target, tell)
        except ClientError as error:
            failures.append(f"volume {volume.name}: {error}")
    if left := sum(not one.outdated for one in source.own_volumes()):
        raise ClientError("\n".join([f"volumes left: {left}", *failures]), exit_code=ExitCode.PARTIAL)
