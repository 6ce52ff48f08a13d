"""Keeps this node's part of one Raft group as the catalog wants it: its directory, its server, its membership, its leadership.

Each node adds and promotes itself. The node that leads the group removes others, and hands the leadership over. Rules:
- A directory that exists is served, whatever the first group says or does.
- Before it founds a group or changes its members, a node confirms its view of the first group with that group's leader.
- Only the catalog's founder founds a group, and only if the group has never run here. On a mirror, the first voter by
  name copies the source's group instead.
- A node that has lost the group's directory replaces its own former member, unless that is reachable.
- A node that the group has removed sets its directory aside. It joins again if it is still wanted.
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
from keelfs.admin_client import AdminClient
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

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from keelfs.admin.node.group_process import GroupProcess
    from keelfs.admin.node.node_settings import NodeSettings
    from keelfs.core.cluster.catalog import Group
    from keelfs.protos import admin_pb2
    from keelfs.raft.membership import Member

_log = get_logger(__name__)

LOOK_S: Final = 1.0
_HURRY_S: Final = 0.2  # between the steps of joining
_HURRY_FOR_S: Final = 10.0
_ASK_S: Final = 5.0
_COUNTS_FOR_S: Final = 5.0  # while nothing else is wrong; each question to the leader costs a connection
_COPY_AGAIN_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class ClusterLayout:
    """What this node's replica of the first group says."""

    groups: Mapping[int, Group]
    members: Sequence[Member]
    incarnation: str  # of this node
    is_mirror: bool

    @property
    def roles(self) -> dict[str, bool]:
        """Whether each member votes."""
        return {one.name: one.voter for one in self.members}

    def nodes(self, group: int) -> Sequence[str]:
        """The nodes that the catalog names for a group. Empty at a mirror, because they are its source's."""
        return () if self.is_mirror else self.groups[group].nodes

    def role(self, group: int) -> bool | None:
        """Whether this node should vote in the group; None if it should not be a member."""
        name = next((one.name for one in self.members if one.incarnation == self.incarnation), "")
        return group_rules.wanted(self.nodes(group), self.roles).get(name) if group in self.groups else None


class FirstGroup(Protocol):
    """The server of the first group, for other threads."""

    data: Path
    settings: NodeSettings  # without a peer address on a single server
    layout: ClusterLayout  # it may be stale

    def confirmed(self) -> ClusterLayout:
        """The layout, with every change that was acknowledged before the call. Raises ClientError."""


def client_of(made: NodeSettings, addresses: str | Sequence[str]) -> AdminClient:
    """A client with the node's own certificate, which waits for no election. Raises ClientError."""
    tls = ClientTlsFiles.given(made.tls_ca, made.tls_cert, made.tls_key)
    return AdminClient(addresses, _ASK_S, tls=tls, insecure=made.insecure, hurried=True)


class GroupKeeper(threading.Thread):
    """Runs until `ending` is set, and leaves the server running. `process` is None for the first group, of which it keeps only
    the leadership. `is_starting`: the first attempt to start the server has not ended. `is_missed`: the group may have a
    leader that cannot count on this node's vote."""

    def __init__(self, first: FirstGroup, group: int, process: GroupProcess | None, ending: threading.Event) -> None:
        super().__init__(name=f"group {group}", daemon=True)
        self.process: Final = process
        self.is_starting = process is not None
        self.is_missed = process is not None and bool(first.settings.peer)
        self._counts_until_s = 0.0
        self._last_leader = ""
        self._first = first
        self._group = group
        self._ending = ending
        self._made = group_directory.settings(first.settings, group)
        self._directory = group_directory.path(first.data, group)
        self._handover = group_rules.LeaderHandover(group)
        self._departures = group_rules.Departures()
        self._own = client_of(self._made, self._made.told_admin)

    def run(self) -> None:
        """Keep the group running, and watch its vote in a second thread so that neither delays the other."""
        watching = threading.Thread(target=self._watch_vote, name=f"vote in group {self._group}", daemon=True)
        watching.start()
        self._keep()
        watching.join()

    def _keep(self) -> None:
        told, settled_s = "", time.monotonic()
        with closing(self._own):
            while not self._ending.is_set():
                trouble, is_settled = "", False
                try:
                    is_settled = self._step()
                except (ClientError, OSError) as error:
                    trouble = str(error)
                except Exception:
                    _log.exception("a bug has interrupted the care of a Raft group", group=self._group)
                self.is_starting = False
                if is_settled:
                    told, settled_s = "", time.monotonic()
                else:
                    self._counts_until_s = 0.0
                is_young = time.monotonic() - settled_s < _HURRY_FOR_S
                if trouble not in ("", told) and not is_young and not self._ending.is_set():
                    _log.warning("a Raft group is not complete on this node", group=self._group, reason=(told := trouble))
                self._ending.wait(_HURRY_S if is_young and not is_settled else LOOK_S)

    def _watch_vote(self) -> None:
        while self.process is not None and self._made.peer and not self._ending.is_set():
            layout = self._first.layout
            if layout.role(self._group) and time.monotonic() >= self._counts_until_s:
                try:
                    self.is_missed = not group_rules.counts(self._made.name, self._led(layout))
                    self._counts_until_s = 0.0 if self.is_missed else time.monotonic() + _COUNTS_FOR_S
                except ClientError:
                    self.is_missed = False  # a lost group must not take the others out of service
                except Exception:
                    _log.exception("a bug has interrupted the check of this node's vote", group=self._group)
            self._ending.wait(LOOK_S)

    def _step(self) -> bool:
        """Do one round of upkeep, and return whether there was nothing to do. Raises ClientError, OSError."""
        if self.process is not None:
            layout = self._first.layout
            if not self._has_data():
                if layout.role(self._group) is None:
                    return True
                self._obtain()
            if layout.is_mirror:
                with suppress(OSError):  # the server runs on a full disk too
                    mirror_nodes.write(self._directory, list(layout.roles))
            if not self.process.keep_running():
                return False
            self.is_starting = False
        if not self._made.peer:
            return True
        seen = self._own.members()
        self._last_leader = seen.leader
        if moved := group_rules.moved(self._group, self._first.layout.members, seen):
            self._own.introduce(moved)
        if self.process is not None and self._group in self._first.layout.groups and not self._keep_members(seen):
            return False
        if (heir := self._handover.due(seen, time.monotonic())) is not None:
            self._own.transfer(heir.name)
        return True

    def _has_data(self) -> bool:
        """Whether the group's directory has complete data. One that is only prepared for joining has no log or state."""
        is_used = any((self._directory / name).exists() for name in (WAL_NAME, STATE_NAME))
        is_whole = not (self._directory / node_directory.UNFINISHED_NAME).exists()
        return is_used and is_whole and (not self._made.peer or node_directory.is_node(self._directory))

    def _obtain(self) -> None:
        """Found or join the group."""
        layout, data = self._first.confirmed(), self._first.data
        if layout.role(self._group) is None:
            raise ClientError("this node does not belong to it")
        is_new = not group_directory.has_started(data, self._group)
        is_alone = len(layout.members) == 1
        if layout.is_mirror and (is_alone or (is_new and self._is_first_to_copy(layout))):
            self._copy_source()
        elif (self._directory / node_directory.UNFINISHED_NAME).exists():
            raise ClientError(f"{self._directory} holds a restore that has not ended; repeat the restore, or delete it")
        elif is_new and not layout.is_mirror and layout.groups[self._group].founder == layout.incarnation:
            make_directory(self._directory if self._made.peer else self._directory / STATE_NAME, strict=True)
            if self._made.peer:
                node_directory.found(self._directory, self._made)
        elif is_alone:
            restore = command("backup", "restore", "STORE", "--data", data, "--group", self._group)
            raise ClientError(f"{self._directory} has no data; bring it back, or stop the server and run: {restore}")
        else:
            self._join(layout)

    def _is_first_to_copy(self, layout: ClusterLayout) -> bool:
        """Whether this node is the mirror's first voter, and all others run without the group. A machine that has replaced the
        first voter must join instead."""
        if min(one.name for one in layout.members if one.voter) != self._made.name:
            return False
        others = [one.admin for one in layout.members if one.name != self._made.name]
        return all(self._answers(at) and not self._answers(shifted(at, FIRST, self._group)) for at in others)

    def _answers(self, address: str) -> bool:
        try:
            with closing(client_of(self._made, address)) as node:
                node.members()
        except ClientError as error:
            return bool(error.errno)  # a refusal
        return True

    def _copy_source(self) -> None:
        """Copy the source's Raft group, in a process of its own because it may take hours."""
        self.is_starting = False
        words = ["mirror", "create", "--data", str(self._first.data), "--group", str(self._group)]
        _log.info("copying a Raft group of the source", group=self._group)
        with subprocess.Popen([*PYTHON, "-m", "keelfs", *words], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as child:
            while child.poll() is None and not self._ending.wait(_HURRY_S):
                pass
            child.terminate()
        if child.returncode:
            _log.error("this mirror lacks a Raft group of its source; retrying", group=self._group)
            self._ending.wait(_COPY_AGAIN_S)
            raise ClientError(f"it could not be copied with: {command(*words)}")

    def _join(self, layout: ClusterLayout) -> None:
        led = self._led(layout)
        make_directory(self._directory, strict=True)
        with closing(client_of(self._made, _leader(led).admin)) as leader:
            former = joining.find(led, self._made.name)
            if former is not None and former.incarnation != node_directory.node_id(self._directory):
                if former.reachable:
                    raise ClientError(f"another server is node {former.name} of this group; stop it")
                leader.remove_member(former.name)
            joining.add_member(leader, self._directory, self._made)

    def _keep_members(self, seen: admin_pb2.MembersReply) -> bool:
        """Make one change, if one is due. Returns whether none was. `seen`: by this node's server."""
        own, layout = joining.find(seen, seen.name), self._first.layout
        if not seen.leader or own is None:
            self._leave_if_removed(seen)
        elif layout.role(self._group) and not own.voter:
            if self._first.confirmed().role(self._group):
                self._own.promote_member(own.name)
        elif self._leaving(layout, seen):
            if name := self._leaving(self._first.confirmed(), self._own.members()):
                self._own.remove_member(name)
        else:
            return True
        return False

    def _leaving(self, layout: ClusterLayout, seen: admin_pb2.MembersReply) -> str:
        """The member that this node should remove, or ""."""
        departed = self._departures.due(layout.roles, seen, time.monotonic())
        return (
            (departed or group_rules.surplus(layout.nodes(self._group), layout.roles, seen)) if seen.leader == seen.name else ""
        )

    def _leave_if_removed(self, seen: admin_pb2.MembersReply) -> None:
        """Ask the leader whether this node was removed, which it would not hear otherwise, and if so leave the group."""
        assert self.process is not None
        led = self._led(self._first.layout)
        if led.cluster_id != seen.cluster_id:
            raise ClientError(
                f"the group was restored or recovered on {led.leader}; stop this node, and empty {self._directory}"
            )
        own = joining.find(led, seen.name)
        if led.term >= seen.term and (own is None or own.incarnation != node_directory.node_id(self._directory)):
            self.process.stop()
            aside = group_directory.set_aside(self._first.data, self._group)
            _log.info("this node has left a Raft group; you may delete its data", group=self._group, directory=str(aside))

    def _led(self, layout: ClusterLayout) -> admin_pb2.MembersReply:
        """The members as the group's leader sees them. Raises ClientError."""
        why = "none of its nodes leads"
        for member in sorted(layout.members, key=lambda one: one.name != self._last_leader):  # a silent node costs _ASK_S
            try:
                with closing(client_of(self._made, shifted(member.admin, FIRST, self._group))) as node:
                    reply = node.members()
                if reply.leader == reply.name == member.name and reply.group == self._group:  # not another cluster's port
                    return reply
            except ClientError as error:
                why = str(error) if error.errno else why
        raise ClientError(why)


def _leader(led: admin_pb2.MembersReply) -> admin_pb2.MemberStatus:
    """The member that leads. Raises ClientError if it is leaving the group."""
    if (found := joining.find(led, led.leader)) is None:
        raise ClientError("its leader is leaving it")
    return found
