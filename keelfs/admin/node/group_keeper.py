"""Reconciles this node's part of one Raft group with the catalog: its directory, server, membership and leadership.

Each node adds and promotes itself. The node that leads the group removes others, and hands the leadership over. Rules:
- An existing directory is always served, regardless of the first group's state.
- Before it founds a group or changes its members, a node confirms its view of the first group with that group's leader.
- Only the catalog's founder founds a group, and only if the group has never run here. On a mirror, the first voter by
  name copies the source's group instead.
- A node that has lost the group's directory replaces its own former member, unless that member is reachable.
- A node that the group has removed sets its directory aside. It joins again if it should still be a member.
- A group learns from the first group where to look for nodes that have new addresses.
"""

from __future__ import annotations

import subprocess
import threading
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

from keelfs.admin.node import group_directory, group_rules, joining, node_directory
from keelfs.base.background import PYTHON
from keelfs.base.console import command
from keelfs.base.directory_syncs import make_directory
from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.core.cluster.catalog import FIRST
from keelfs.metaserver.groups import mirror_nodes
from keelfs.metaserver.groups.addresses import shifted
from keelfs.raft.log.raft_log import WAL_NAME
from keelfs.raft.offline.founding import STATE_NAME
from keelfs.rpc.admin_client import AdminClient

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from keelfs.admin.node.group_process import GroupProcess
    from keelfs.admin.node.node_settings import NodeSettings
    from keelfs.core.cluster.catalog import Group
    from keelfs.protos import admin_pb2
    from keelfs.raft.membership import Member

_log = get_logger(__name__)

POLL_S: Final = 1.0
_FAST_POLL_S: Final = 0.2  # between the steps of joining
_FAST_POLL_FOR_S: Final = 10.0
_CALL_TIMEOUT_S: Final = 5.0
_VOTE_RECHECK_S: Final = 5.0  # the interval while the group is healthy; each check opens a connection to the leader
_COPY_RETRY_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class ClusterLayout:
    """The cluster's groups and members, according to this node's replica of the first group."""

    groups: Mapping[int, Group]
    members: Sequence[Member]
    incarnation: str  # of this node
    is_mirror: bool

    @property
    def roles(self) -> dict[str, bool]:
        """Whether each member votes."""
        return {member.name: member.voter for member in self.members}

    def nodes(self, group: int) -> Sequence[str]:
        """Return the nodes that the catalog assigns to a group. Empty at a mirror, whose catalog names the source's nodes."""
        return () if self.is_mirror else self.groups[group].nodes

    def role(self, group: int) -> bool | None:
        """Whether this node should vote in the group; None if it should not be a member."""
        name = next((member.name for member in self.members if member.incarnation == self.incarnation), "")
        return group_rules.desired_members(self.nodes(group), self.roles).get(name) if group in self.groups else None


class FirstGroup(Protocol):
    """The interface through which other threads use the first group's server."""

    data: Path
    settings: NodeSettings  # without a peer address on a single server
    layout: ClusterLayout  # it may be stale

    def confirmed(self) -> ClusterLayout:
        """Return the layout, with every change that was acknowledged before the call. Raises ClientError."""


def client_of(settings: NodeSettings, addresses: str | Sequence[str]) -> AdminClient:
    """Return a client that uses the node's own certificate and does not wait for elections. Raises ClientError."""
    tls = ClientTlsFiles.from_options(settings.tls_ca, settings.tls_cert, settings.tls_key)
    return AdminClient(addresses, _CALL_TIMEOUT_S, tls=tls, insecure=settings.insecure, hurried=True)


class GroupKeeper(threading.Thread):
    """The thread that reconciles one Raft group. It runs until `ending` is set, and leaves the server running.

    `process` is None for the first group, for which only the leadership is managed. `is_starting` is true until the first
    attempt to start the server has finished. `is_vote_missing` means that the group may have a leader that cannot count on this
    node's vote.
    """

    def __init__(self, first: FirstGroup, group: int, process: GroupProcess | None, ending: threading.Event) -> None:
        super().__init__(name=f"group {group}", daemon=True)
        self.process: Final = process
        self.is_starting = process is not None
        self.is_vote_missing = process is not None and bool(first.settings.peer)
        self._next_vote_check_s = 0.0
        self._last_leader = ""
        self._first = first
        self._group = group
        self._ending = ending
        self._settings = group_directory.settings(first.settings, group)
        self._directory = group_directory.path(first.data, group)
        self._handover = group_rules.LeaderHandover(group)
        self._departures = group_rules.Departures()
        self._local_client = client_of(self._settings, self._settings.admin_address)

    def run(self) -> None:
        """Keep the group running, and watch its vote in a second thread so that neither delays the other."""
        watcher = threading.Thread(target=self._watch_vote, name=f"vote in group {self._group}", daemon=True)
        watcher.start()
        self._keep()
        watcher.join()

    def _keep(self) -> None:
        logged_error = ""
        settled_s = time.monotonic()
        with closing(self._local_client):
            while not self._ending.is_set():
                error_text, is_settled = "", False
                try:
                    is_settled = self._step()
                except (ClientError, OSError) as error:
                    error_text = str(error)
                except Exception:
                    _log.exception("unexpected error while reconciling a Raft group", group=self._group)
                self.is_starting = False
                if is_settled:
                    logged_error, settled_s = "", time.monotonic()
                else:
                    self._next_vote_check_s = 0.0
                is_recent = time.monotonic() - settled_s < _FAST_POLL_FOR_S
                if error_text not in ("", logged_error) and not is_recent and not self._ending.is_set():
                    logged_error = error_text
                    _log.warning("a Raft group is not complete on this node", group=self._group, reason=error_text)
                self._ending.wait(_FAST_POLL_S if is_recent and not is_settled else POLL_S)

    def _watch_vote(self) -> None:
        has_counted = False
        while self.process is not None and self._settings.peer and not self._ending.is_set():
            layout = self._first.layout
            if layout.role(self._group) and time.monotonic() >= self._next_vote_check_s:
                try:
                    view = self._leader_view(layout)
                    has_counted = group_rules.counts_for_quorum(self._settings.name, view, has_counted=has_counted)
                    self.is_vote_missing = not has_counted
                    self._next_vote_check_s = 0.0 if self.is_vote_missing else time.monotonic() + _VOTE_RECHECK_S
                except ClientError:
                    self.is_vote_missing = False  # a lost group must not take the others out of service
                except Exception:
                    _log.exception("unexpected error while checking this node's vote", group=self._group)
            self._ending.wait(POLL_S)

    def _step(self) -> bool:
        """Do one round of reconciliation, and return whether there was nothing to do. Raises ClientError, OSError."""
        if self.process is not None:
            layout = self._first.layout
            if not self._has_data():
                if layout.role(self._group) is None:
                    return True
                self._found_or_join()
            if layout.is_mirror:
                with suppress(OSError):  # a full disk must not keep the server from running
                    mirror_nodes.write(self._directory, list(layout.roles))
            if not self.process.keep_running():
                return False
            self.is_starting = False
        if not self._settings.peer:
            return True
        local_view = self._local_client.members()
        self._last_leader = local_view.leader
        if moved := group_rules.moved_peers(self._group, self._first.layout.members, local_view):
            self._local_client.introduce(moved)
        if self.process is not None and self._group in self._first.layout.groups and not self._keep_members(local_view):
            return False
        if (successor := self._handover.due(local_view, time.monotonic())) is not None:
            self._local_client.transfer(successor.name)
        return True

    def _has_data(self) -> bool:
        """Return whether the group's directory has complete data.

        A directory that is only prepared for joining does not count: it has neither a log nor a state.
        """
        is_used = any((self._directory / name).exists() for name in (WAL_NAME, STATE_NAME))
        is_complete = not (self._directory / node_directory.UNFINISHED_NAME).exists()
        return is_used and is_complete and (not self._settings.peer or node_directory.is_node(self._directory))

    def _found_or_join(self) -> None:
        """Create the group's directory by founding the group, joining it, or copying it from a mirror's source."""
        layout = self._first.confirmed()
        data = self._first.data
        if layout.role(self._group) is None:
            raise ClientError("this node does not belong to the group")
        is_new = not group_directory.has_started(data, self._group)
        is_alone = len(layout.members) == 1
        if layout.is_mirror and (is_alone or (is_new and self._is_first_to_copy(layout))):
            self._copy_source()
        elif (self._directory / node_directory.UNFINISHED_NAME).exists():
            raise ClientError(f"{self._directory} holds an unfinished restore; repeat the restore, or delete it")
        elif is_new and not layout.is_mirror and layout.groups[self._group].founder == layout.incarnation:
            make_directory(self._directory if self._settings.peer else self._directory / STATE_NAME, strict=True)
            if self._settings.peer:
                node_directory.found_new_cluster(self._directory, self._settings)
        elif is_alone:
            restore = command("backup", "restore", "STORE", "--data", data, "--group", self._group)
            raise ClientError(f"{self._directory} has no data; bring it back, or stop the server and run: {restore}")
        else:
            self._join(layout)

    def _is_first_to_copy(self, layout: ClusterLayout) -> bool:
        """Return whether this node is the mirror's first voter, and all other nodes are up but do not run the group.

        The second condition makes a machine that has replaced the first voter join the existing group instead of copying it
        again.
        """
        if min(member.name for member in layout.members if member.voter) != self._settings.name:
            return False
        others = [member.admin for member in layout.members if member.name != self._settings.name]
        return all(self._answers(address) and not self._answers(shifted(address, FIRST, self._group)) for address in others)

    def _answers(self, address: str) -> bool:
        try:
            with closing(client_of(self._settings, address)) as node:
                node.members()
        except ClientError as error:
            return bool(error.errno)  # a refusal also proves that the node is up
        return True

    def _copy_source(self) -> None:
        """Copy the source's Raft group, in a process of its own because it may take hours."""
        self.is_starting = False
        argv = ["mirror", "create", "--data", str(self._first.data), "--group", str(self._group)]
        _log.info("copying a Raft group of the source", group=self._group)
        with subprocess.Popen([*PYTHON, "-m", "keelfs", *argv], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as child:
            while child.poll() is None and not self._ending.wait(_FAST_POLL_S):
                pass
            child.terminate()
        if child.returncode:
            _log.error("this mirror lacks a Raft group of its source; retrying", group=self._group)
            self._ending.wait(_COPY_RETRY_S)
            raise ClientError(f"it could not be copied with: {command(*argv)}")

    def _join(self, layout: ClusterLayout) -> None:
        leader_view = self._leader_view(layout)
        make_directory(self._directory, strict=True)
        with closing(client_of(self._settings, _leader(leader_view).admin)) as leader:
            former = joining.find(leader_view, self._settings.name)
            if former is not None and former.incarnation != node_directory.node_id(self._directory):
                if former.reachable:
                    raise ClientError(f"another server is node {former.name} of this group; stop it")
                leader.remove_member(former.name)
            joining.add_member(leader, self._directory, self._settings)

    def _keep_members(self, local_view: admin_pb2.MembersReply) -> bool:
        """Make one membership change if one is due, and return True if there was nothing to do.

        `local_view` is the membership as this node's server sees it.
        """
        this_member = joining.find(local_view, local_view.name)
        layout = self._first.layout
        if not local_view.leader or this_member is None:
            self._leave_if_removed(local_view)
        elif layout.role(self._group) and not this_member.voter:
            if self._first.confirmed().role(self._group):
                self._local_client.promote_member(this_member.name)
        elif self._member_to_remove(layout, local_view):
            if name := self._member_to_remove(self._first.confirmed(), self._local_client.members()):
                self._local_client.remove_member(name)
        else:
            return True
        return False

    def _member_to_remove(self, layout: ClusterLayout, local_view: admin_pb2.MembersReply) -> str:
        """The member that this node should remove, or ""."""
        departed = self._departures.due(layout.roles, local_view, time.monotonic())
        if local_view.leader != local_view.name:
            return ""
        return departed or group_rules.surplus(layout.nodes(self._group), layout.roles, local_view)

    def _leave_if_removed(self, local_view: admin_pb2.MembersReply) -> None:
        """Leave the group if its leader has removed this node. The node must ask, because it would not be notified."""
        assert self.process is not None
        leader_view = self._leader_view(self._first.layout)
        if leader_view.cluster_id != local_view.cluster_id:
            raise ClientError(
                f"the group was restored or recovered on {leader_view.leader}; stop this node, and empty {self._directory}"
            )
        this_member = joining.find(leader_view, local_view.name)
        if leader_view.term >= local_view.term and (
            this_member is None or this_member.incarnation != node_directory.node_id(self._directory)
        ):
            self.process.stop()
            aside = group_directory.set_aside(self._first.data, self._group)
            _log.info("this node has left a Raft group; you may delete its data", group=self._group, directory=str(aside))

    def _leader_view(self, layout: ClusterLayout) -> admin_pb2.MembersReply:
        """The members as the group's leader sees them. Raises ClientError."""
        reason = "none of its nodes leads"
        # Try the last known leader first, because each unresponsive node costs a timeout.
        for member in sorted(layout.members, key=lambda node: node.name != self._last_leader):
            try:
                with closing(client_of(self._settings, shifted(member.admin, FIRST, self._group))) as node:
                    reply = node.members()
                # Check the name and the group, because another cluster may be using this port.
                if reply.leader == reply.name == member.name and reply.group == self._group:
                    return reply
            except ClientError as error:
                reason = str(error) if error.errno else reason
        raise ClientError(reason)


def _leader(leader_view: admin_pb2.MembersReply) -> admin_pb2.MemberStatus:
    """The member that leads. Raises ClientError if it is leaving the group."""
    if (leader := joining.find(leader_view, leader_view.leader)) is None:
        raise ClientError("its leader is leaving it")
    return leader
