"""Client for the services of a cluster's admin port, for commands. Blocking; errors are raised as ClientError.

- Any node's address works: a follower redirects the call to the leader. While there is no leader (an election takes a second or
  two), the call is retried for up to ELECTION_S. The time that a deposed leader spent on a long call does not count toward that
  limit.
- If this client cannot reach the leader, it asks a follower that knows the leader to relay the call.
- A call is retried on another node only if it certainly had no effect, or if repeating it is harmless.
- A client belongs to one Raft group. A call about a volume or the catalog follows referrals to other groups. To send any other
  call to another group, use `of_group`, `of_volume` or `each_group`.
- Queries about a node itself (status, members, digest) go only to the first node that answers.
"""

from __future__ import annotations

import errno as _errno
import itertools
import math
import os
import re
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, suppress
from functools import partial
from typing import Any, Final
from urllib.parse import quote

import grpc

from keelfs.base import pods
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.user_namespace import own_groups, own_user
from keelfs.client.session.tls import TLS_ADVICE, ClientTlsFiles, ConnectionSecurity, admin_port_failure, port_advice
from keelfs.client.volume_url import Address, BelowJunction, parse_address
from keelfs.config.target import server_admin_addresses, settings_for
from keelfs.protocol.access_calls import AccessCalls
from keelfs.protocol.cursors import NODES_KEY, refusal_of
from keelfs.protocol.dump_calls import DumpCalls
from keelfs.protocol.file_calls import FileCalls
from keelfs.protocol.grpc_errors import is_broken, is_interruption, is_unavailable, is_unsent, trailers_of
from keelfs.protocol.volume_lists import all_volumes
from keelfs.protos import (
    activity_pb2,
    activity_pb2_grpc,
    admin_pb2,
    admin_pb2_grpc,
    changelog_pb2,
    changelog_pb2_grpc,
    policy_pb2,
    raft_pb2,
    referral,
)
from keelfs.protos.visitor import MACHINE_KEY
from keelfs.rpc.node_channels import NodeChannels
from keelfs.rpc.node_search import NodeSearch

ELECTION_S: Final = 10.0
_TIMEOUT_S: Final = 30.0
_LONG_TIMEOUT_S: Final = 3600.0
_TREE_TIMEOUT_S: Final = math.inf  # for calls whose time grows with the number of files. Keepalives notice a dead node
_RETRY_DELAY_S: Final = 0.2
_HOPS_MAX: Final = 8
#: A node that runs sends its readers a message every two seconds, or an error after 10 s without a majority.
WATCH_SILENT_MAX_S: Final = 15.0

#: The stubs of the services other than Admin, by the prefix of the method name.
_SERVICES: Final[dict[str, Any]] = {
    "Activity": activity_pb2_grpc.ActivityStub,
    "Changelog": changelog_pb2_grpc.ChangelogStub,
    "Mirror": changelog_pb2_grpc.MirrorStub,
}

#: Reasons of a refusal after which the call certainly had no effect, and may soon succeed.
_RETRYABLE_REASONS: Final = ("not-leader", "starting", "grants-unknown", "too-many-calls", "moving")

_BROKEN_CONNECTION_TEXT: Final = "broke, and the command may have taken effect"
#: gRPC's texts when it closed a connection after a long silence, without and with its event engine.
_SILENT_PEER_TEXTS: Final = ("FD Shutdown", "Endpoint closing")
# Matches a gRPC method name in an error message. The name is removed, because it means nothing to users.
_CALL_NAME: Final = re.compile(r"^\w+\.\w+(?= needs the role)")
_EXIT_CODES: Final = {
    grpc.StatusCode.NOT_FOUND: ExitCode.NO_VOLUME,
    grpc.StatusCode.UNAVAILABLE: ExitCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED: ExitCode.UNAVAILABLE,
    grpc.StatusCode.FAILED_PRECONDITION: ExitCode.FAILURE,
    grpc.StatusCode.PERMISSION_DENIED: ExitCode.DENIED,
    grpc.StatusCode.UNAUTHENTICATED: ExitCode.DENIED,
    grpc.StatusCode.INVALID_ARGUMENT: ExitCode.USAGE,
}


class _NotHere(Exception):
    """The node did not execute the call.

    `leader` is the leader's address according to the node. It is empty if there is no leader now, and None if the node gave no
    information.
    """

    def __init__(self, error: ClientError, leader: str | None) -> None:
        super().__init__(str(error))
        self.error = error
        self.leader = leader
        self.worked_s = 0.0  # how long the node had worked on the call when it was interrupted


class _Referred(ClientError):
    """A referral: the call must be sent to another Raft group."""

    def __init__(self, group: int, addresses: tuple[str, ...]) -> None:
        message = "the Raft groups do not agree on which of them has the volume; check them with `keelfs status`, and try again"
        super().__init__(message, exit_code=ExitCode.UNAVAILABLE)
        self.group = group
        self.addresses = addresses


class AdminClient(FileCalls, AccessCalls, DumpCalls):
    """A client of one cluster's Admin service. `addresses` lists any of its nodes, in the order in which they are tried."""

    def __init__(
        self,
        addresses: str | Sequence[str],
        timeout_s: float = _TIMEOUT_S,
        *,
        tls: ClientTlsFiles | None = None,
        insecure: bool = False,
        hurried: bool = False,
    ) -> None:
        """Create a client without connecting yet. Raises ClientError if the TLS files cannot be used.

        A `hurried` client does not wait for elections, limits every call and stream to `timeout_s`, and skips nodes that hang.
        """
        self.metadata: tuple[tuple[str, str], ...] = ()  # sent with every call
        self.cluster_id = ""  # the ID of the only cluster that may answer; "" = any
        self._hurried = hurried
        self._is_closed = False
        self.addresses = (addresses,) if isinstance(addresses, str) else tuple(addresses)
        self.election_s = 0.0 if hurried else ELECTION_S  # for how long a call waits for a leader
        self._timeout_s = timeout_s
        self._access = ConnectionSecurity(tls.context() if tls is not None else None, insecure)
        self._channels = NodeChannels(self._access)
        self._leader = ""  # the address of the leader, or of the node that relays to it
        self._relays_until_s = 0.0
        self._verified_nodes: set[str] = set()  # nodes that have answered, so their certificates are fine
        self.group = 1  # the Raft group, as far as it is known
        self._groups: dict[int, AdminClient] = {}  # the clients that referrals and `of_group` have made

    def close(self) -> None:
        self._is_closed = True
        for client in self._groups.values():
            client.close()
        self._channels.close()

    def elsewhere(self, addresses: Sequence[str], *, hurried: bool = False, timeout_s: float = 0.0) -> AdminClient:
        """Return a new client for another cluster or Raft group, with the same certificate."""
        files = self._access.tls.files if self._access.tls else None
        return AdminClient(addresses, timeout_s or self._timeout_s, tls=files, insecure=self._access.insecure, hurried=hurried)

    def of_cluster(self, cluster: str, addresses: str) -> closing[AdminClient]:
        """Like `elsewhere`, for comma-separated addresses. Skips those that lead to any cluster but the one with this ID."""
        client = self.elsewhere(addresses.split(","))
        client.cluster_id = cluster
        return closing(client)

    # Raft groups. The clients that these methods return are closed with this one.

    def groups(self, *, at_leader: bool = False) -> list[admin_pb2.RaftGroup]:
        """Return the Raft groups, or an empty list if there is only one.

        With `at_leader`, the first group's leader answers, and includes the load of each group.
        """
        request = admin_pb2.ListGroupsRequest(at_leader=at_leader)
        return list(self._call("ListGroups", request, reads=True).groups)

    def copied_groups(self) -> admin_pb2.ListGroupsReply:
        """Return the first reachable node's local copy of the group list, whichever group that node belongs to."""
        reply: admin_pb2.ListGroupsReply = self._call_node("ListGroups", admin_pb2.ListGroupsRequest(local=True))
        self._resolve_addresses(reply.groups)
        return reply

    def _resolve_addresses(self, groups: Iterable[admin_pb2.RaftGroup]) -> None:
        node = parse_address(self.addresses[0])
        for group in groups:
            group.client[:], group.admin[:] = _resolve_wildcards(group.client, node), _resolve_wildcards(group.admin, node)

    def set_group(self, number: int = 0, *, nodes: Sequence[str] = (), draining: bool = False) -> admin_pb2.RaftGroup:
        """Replace a group's record. With the number 0, add a group."""
        request = admin_pb2.SetGroupRequest(number=number, nodes=nodes, draining=draining)
        return self._call("SetGroup", request)  # type: ignore[no-any-return]

    def each_group(self) -> dict[int, AdminClient]:
        """Return a client for each Raft group, by number. A cluster with a single group uses this client."""
        node = parse_address(self.addresses[0])
        return {
            group.number: self._client_of(group.number, _resolve_wildcards(group.admin, node)) for group in self.groups()
        } or {1: self}

    def of_group(self, number: int) -> AdminClient:
        if (client := self.each_group().get(number)) is None:
            message = f"there is no Raft group {number}; `keelfs cluster group list` shows the groups"
            raise ClientError(message, exit_code=ExitCode.USAGE)
        return client

    def of_volume(self, name: str) -> AdminClient:
        """Return the client of the Raft group that currently has this volume."""

        def probe(client: AdminClient) -> Iterator[AdminClient]:
            client._call_leader("GetVolume", admin_pb2.GetVolumeRequest(name=name), None, reads=True)
            yield client

        return next(self._follow_referrals(probe))

    def _client_of(self, group: int, addresses: tuple[str, ...]) -> AdminClient:
        if group not in self._groups:
            self._groups.setdefault(group, self.elsewhere(addresses, hurried=self._hurried))
        client = self._groups[group]
        if set(client.addresses) != set(addresses):
            client.addresses = addresses
        client.metadata, client.election_s, client.group = self.metadata, self.election_s, group
        return client

    def _follow_referrals[T](self, call: Callable[[AdminClient], Iterable[T]]) -> Iterator[T]:
        """Yield the results of `call`, following referrals to other Raft groups. Referrals may loop while a volume moves."""
        client, until_s = self, math.inf
        for hops in itertools.count(1):
            has_yielded = False
            try:
                for piece in call(client):
                    has_yielded = True
                    yield piece
                return
            except _Referred as redirect:
                if has_yielded:
                    message = "the volume has moved to another Raft group; repeat the command"
                    raise ClientError(message, errno=_errno.EREMOTE) from None
                if hops == _HOPS_MAX:
                    until_s = time.monotonic() + self.election_s
                elif time.monotonic() > until_s:
                    raise
                # Try another node, because a partitioned node may send referrals from a stale catalog.
                if hops > _HOPS_MAX:
                    client.addresses = (*client.addresses[1:], client.addresses[0])
                    client._leader = ""
                    time.sleep(_RETRY_DELAY_S)
                client = self._client_of(redirect.group, redirect.addresses)

    # volumes

    def create_volume(
        self, name: str, settings_json: str, *, uid: int, gid: int, mode: int, group: int = 0
    ) -> admin_pb2.Volume:
        """Create a volume in a Raft group; with `group` 0, in the least loaded one."""
        request = admin_pb2.CreateVolumeRequest(
            name=name, settings_json=settings_json, uid=uid, gid=gid, mode=mode, group=group
        )
        return self._call("CreateVolume", request)  # type: ignore[no-any-return]

    def volumes(self) -> list[admin_pb2.Volume]:
        """Return the volumes of all Raft groups. Fails if any group does not answer."""
        reply = self.own_list()
        if not reply.has_groups:
            return list(reply.volumes)
        own_group = reply.volumes[0].group if reply.volumes else 0
        others = [client for number, client in self.each_group().items() if number != own_group]
        with ThreadPoolExecutor(len(others) or 1, "groups") as pool:
            return all_volumes([reply, *pool.map(AdminClient.own_list, others)], self.volume)

    def own_list(self, *, attaching: str = "") -> admin_pb2.ListVolumesReply:
        """List the volumes of this client's Raft group. With `attaching`, list only those with a junction to that volume."""
        return self._call("ListVolumes", admin_pb2.ListVolumesRequest(junction_target=attaching), reads=True)  # type: ignore[no-any-return]

    def own_volumes(self) -> list[admin_pb2.Volume]:
        """The volumes of this client's Raft group."""
        return list(self.own_list().volumes)

    def volume(self, name: str) -> admin_pb2.Volume:
        return self._call("GetVolume", admin_pb2.GetVolumeRequest(name=name), reads=True)  # type: ignore[no-any-return]

    def set_volume(self, name: str, changes_json: str, *, replaces_json: str = "") -> admin_pb2.Volume:
        request = admin_pb2.SetVolumeRequest(name=name, settings_json=changes_json, replaces_json=replaces_json)
        return self._call("SetVolume", request)  # type: ignore[no-any-return]

    def destroy_volume(
        self, name: str, *, force: bool, check_only: bool = False, begin_only: bool = False
    ) -> admin_pb2.DestroyVolumeReply:
        """Destroy a volume.

        With `begin_only`, stop halfway: the volume's objects are no longer needed, but its record still names their store.
        """
        request = admin_pb2.DestroyVolumeRequest(name=name, force=force, check_only=check_only, begin_only=begin_only)
        return self._call("DestroyVolume", request, timeout_s=_TREE_TIMEOUT_S)  # type: ignore[no-any-return]

    def move_volume(self, name: str, group: int, *, replace_copy: bool = False) -> admin_pb2.MoveStatus:
        """Begin a move to another Raft group, without waiting for it."""
        request = admin_pb2.MoveVolumeRequest(volume=name, group=group, replace_copy=replace_copy)
        return self._call("MoveVolume", request, reads=True)  # type: ignore[no-any-return]  # idempotent

    def abort_move(self, name: str, *, force: bool = False) -> admin_pb2.MoveStatus:
        return self._call("AbortMove", admin_pb2.AbortMoveRequest(volume=name, force=force), reads=True)  # type: ignore[no-any-return]

    def move_status(self, name: str) -> admin_pb2.MoveStatus:
        return self._call("GetMove", admin_pb2.GetMoveRequest(volume=name), reads=True)  # type: ignore[no-any-return]

    # backups

    def backup_settings(self) -> admin_pb2.BackupSettings:
        """Return the store and the recovery key of the backups."""
        return self._call("GetBackups", admin_pb2.GetBackupsRequest(), reads=True)  # type: ignore[no-any-return]

    def set_backups(self, store: str, key: bytes, *, unless_set: bool = False) -> admin_pb2.SetBackupsReply:
        """Set up backups, or turn them off if `store` is empty. With `unless_set`, any earlier setting is left unchanged."""
        request = admin_pb2.SetBackupsRequest(store=store, secret=key, unless_set=unless_set)
        return self._call("SetBackups", request, timeout_s=2 * _TIMEOUT_S)  # type: ignore[no-any-return]

    def run_backup(self, volume: str) -> admin_pb2.Backup:
        """Save the current state of a volume as an *earlier backup* (see the glossary)."""
        return self._call("RunBackup", admin_pb2.RunBackupRequest(volume=volume), timeout_s=_LONG_TIMEOUT_S)  # type: ignore[no-any-return]

    def flush_backups(self, *, whole_log: bool = False) -> None:
        """Wait until the backup store has all changes of this Raft group.

        With `whole_log`, also wait for log entries that change no file.
        """
        self._call("FlushBackups", admin_pb2.FlushBackupsRequest(whole_log=whole_log), timeout_s=_LONG_TIMEOUT_S, reads=True)

    def delete_backup(self, backup: admin_pb2.Backup) -> bool:
        """Delete a backup, even if its volume no longer exists. Returns whether it had a snapshot."""
        request = admin_pb2.DeleteBackupRequest(volume=backup.volume, uuid=backup.uuid, name=backup.name)
        try:
            return bool(self._call("DeleteBackup", request, reads=True).had_snapshot)
        except ClientError as error:
            if error.errno != _errno.ENOENT:
                raise
            request.volume = ""
            return bool(self._call("DeleteBackup", request, reads=True).had_snapshot)

    def kept_for_backups(self, volume: str) -> int:
        """Return the slice number below which the volume must not delete slices, because listed backups may need them."""
        return int(self._call("KeptForBackups", admin_pb2.KeptForBackupsRequest(volume=volume), reads=True).slices_below)

    def judge_marks(self, volume: str, positions: Sequence[bytes]) -> admin_pb2.JudgeMarksReply:
        request = admin_pb2.JudgeMarksRequest(volume=volume, positions=positions)
        reply: admin_pb2.JudgeMarksReply = self._call("JudgeMarks", request, reads=True)
        return reply

    def kept_data(self, volume: str) -> admin_pb2.KeptDataReply:
        """Return the reasons for which removed data of the volume is still in its store."""
        reply: admin_pb2.KeptDataReply = self._call("KeptData", admin_pb2.KeptDataRequest(volume=volume), reads=True)
        return reply

    def release_deletions(self, volume: str) -> bool:
        """Let the volume's removed data be deleted ahead of full backups. Return False if it did not wait for them."""
        return bool(self._call("ReleaseDeletions", admin_pb2.ReleaseDeletionsRequest(volume=volume), reads=True).released)

    def note_rehearsal(
        self,
        archive: str,
        error: str,
        warning: str,
        *,
        needs_base: bool = False,
        unchecked_backups: int = 0,
        newest_volume_ns: int = 0,
    ) -> None:
        """Record a rehearsal's result. Set `needs_base` if the stored state is damaged, so that the leader rewrites it."""
        request = admin_pb2.NoteRehearsalRequest(
            archive=archive,
            error=error,
            warning=warning,
            needs_base=needs_base,
            unchecked_backups=unchecked_backups,
            newest_volume_ns=newest_volume_ns,
        )
        self._call("NoteRehearsal", request, reads=True)

    # the trash

    def remove_tree(
        self, volume: str, path: bytes, *, skip_trash: bool, ino: int = 0, as_root: bool = False
    ) -> admin_pb2.RemoveTreeReply:
        """Remove a tree as this process's user, or as root. If `ino` is set and `path` is another inode, fail with ESTALE."""
        uid, gid, groups = (0, 0, []) if as_root else (*own_user(), own_groups())
        request = admin_pb2.RemoveTreeRequest(
            volume=volume, path=path, skip_trash=skip_trash, uid=uid, gid=gid, groups=groups, ino=ino
        )
        return self._call("RemoveTree", request, timeout_s=_TREE_TIMEOUT_S)  # type: ignore[no-any-return]

    def recent_trash(self, request: admin_pb2.RecentTrashRequest) -> admin_pb2.RecentTrashReply:
        return self._call("RecentTrash", request, timeout_s=_LONG_TIMEOUT_S, reads=True)  # type: ignore[no-any-return]

    def restore_removed(self, request: admin_pb2.RestoreRemovedRequest) -> admin_pb2.RestoreRemovedReply:
        return self._call("RestoreRemoved", request, timeout_s=math.inf)  # type: ignore[no-any-return]

    def read_snapshots(self, volume: str, path: bytes, encoded: bytes = b"") -> admin_pb2.ReadSnapshotsReply:
        request = admin_pb2.ReadSnapshotsRequest(volume=volume, path=path, request=encoded)
        return self._call("ReadSnapshots", request, reads=True)  # type: ignore[no-any-return]

    def change_snapshots(self, volume: str, path: bytes, encoded: bytes) -> bytes:
        request = admin_pb2.ChangeSnapshotsRequest(volume=volume, path=path, request=encoded)
        return bytes(self._call("ChangeSnapshots", request, _TREE_TIMEOUT_S).response)

    def restore_snapshot(self, volume: str, path: bytes, snapshot: bytes) -> str:
        request = admin_pb2.RestoreSnapshotRequest(volume=volume, path=path, snapshot=snapshot)
        return str(self._call("RestoreSnapshot", request, _TREE_TIMEOUT_S).result_json)

    # quotas

    def set_quota(self, request: admin_pb2.SetQuotaRequest) -> admin_pb2.Quota:
        return self._call("SetQuota", request)  # type: ignore[no-any-return]

    # junctions

    def set_junction(self, volume: str, path: bytes, target: str) -> str:
        """Attach the volume `target` at `path`, or detach if `target` is empty.

        Returns a description of the directory's protection that the junction hides, or an empty string.
        """
        request = admin_pb2.SetJunctionRequest(volume=volume, path=path, target=target)
        return str(self._call("SetJunction", request, timeout_s=_LONG_TIMEOUT_S).hidden_protection)

    def set_policy(self, volume: str, path: bytes, policy: str, ino: int = 0) -> None:
        self._call("SetPolicy", policy_pb2.SetPolicyRequest(volume=volume, path=path, policy=policy, ino=ino))

    def run_policies(self, volume: str, path: bytes) -> None:
        self._call("RunPolicies", policy_pb2.RunPoliciesRequest(volume=volume, path=path), math.inf, reads=True)

    # grants

    def grants(self, name: str = "") -> admin_pb2.ListGrantsReply:
        """All grants, or the grants and sessions of one name."""
        reply: admin_pb2.ListGrantsReply = self._call("ListGrants", admin_pb2.ListGrantsRequest(name=name), reads=True)
        self._resolve_addresses(reply.other_groups)
        return reply

    def own_grants(self) -> list[str]:
        """The grants that the caller can use now."""
        return list(self._call_node("OwnGrants", admin_pb2.OwnGrantsRequest()).grants_json)

    # activity

    def overview(self, volume: str = "") -> activity_pb2.OverviewReply:
        """Return the activity of the last few seconds, for one volume or for all."""
        return self._call("Activity.Overview", activity_pb2.OverviewRequest(volume=volume), reads=True)  # type: ignore[no-any-return]

    def mounts(self, request: activity_pb2.MountsRequest) -> activity_pb2.MountsReply:
        return self._call("Activity.Mounts", request, reads=True)  # type: ignore[no-any-return]

    def history(self, volume: str, span_s: int) -> activity_pb2.HistoryReply:
        """Return a volume's usage over the last `span_s` seconds, or its whole recorded history if `span_s` is 0."""
        request = activity_pb2.HistoryRequest(volume=volume, span_s=span_s)
        return self._call("Activity.History", request, reads=True)  # type: ignore[no-any-return]

    def timeline(self) -> activity_pb2.TimelineReply:
        """Return the activity of all mounts in the last hour, as far as the current leader has seen it."""
        return self._call("Activity.Timeline", activity_pb2.TimelineRequest(), reads=True)  # type: ignore[no-any-return]

    def nearly_full(self) -> list[activity_pb2.Limit]:
        """The volumes and directories that use at least 90% of a hard limit."""
        return list(self._call("Activity.NearlyFull", activity_pb2.NearlyFullRequest(), reads=True).limits)

    # one node

    def status(self, *, brief: bool = False) -> admin_pb2.StatusReply:
        """Return one node's status.

        A `brief` status counts the sessions by CA, lists only those whose certificate expires soon, and does not count inodes.
        """
        return self._call_node("Status", admin_pb2.StatusRequest(brief=brief))  # type: ignore[no-any-return]

    def backup_status(self, volume: str = "") -> admin_pb2.BackupStatus:
        """Return the status of the backups of this Raft group, or of the one that has `volume`. Only its leader knows that."""
        client = self.of_volume(volume) if volume else self
        if not volume:
            client.own_list()  # finds the leader, as `of_volume` does
        reply = AdminClient._call_leader(client, "Status", admin_pb2.StatusRequest(brief=True), None, reads=True)
        if not reply.HasField("backup"):
            raise ClientError(
                "the node that answered keeps no backups; after an election, try again", exit_code=ExitCode.UNAVAILABLE
            )
        return reply.backup  # type: ignore[no-any-return]

    def checkpoint(self) -> int:
        """Write a checkpoint of one node's state, and return its log index."""
        return int(self._call_node("Checkpoint", admin_pb2.CheckpointRequest()).index)

    def digest(self, index: int, timeout_s: float) -> admin_pb2.DigestReply:
        """Return one node's digest of the state at `index`, the log index of an entry that `mark_digest` has appended.

        The node waits up to `timeout_s` to reach that index.
        """
        request = admin_pb2.DigestRequest(index=index, timeout_ms=int(timeout_s * 1000))
        return self._call_node("Digest", request, timeout_s=timeout_s + self._timeout_s)  # type: ignore[no-any-return]

    def slices_in_use(
        self, volume: str = "", *, copies: bool = False, unchosen: bool = False
    ) -> Iterator[admin_pb2.SlicesInUsePiece]:
        """Stream the slices that the metadata refers to, as of one moment after this call.

        With `copies`, list the slices for a mirror's own store, with their sizes and volumes. A cluster with several Raft
        groups requires `copies` or `volume`.
        """
        return self._pieces("SlicesInUse", admin_pb2.SlicesInUseRequest(copies=copies, volume=volume, unchosen=unchosen))

    def save_image(self) -> Iterator[admin_pb2.ImagePiece]:
        """Stream a state image. While the node saves it, pieces without data report the progress."""
        return self._pieces("SaveImage", admin_pb2.SaveImageRequest())

    def repair(self, request: raft_pb2.Repair) -> int:
        """Change keys of a damaged state, and return the number of changes.

        Fails with ESTALE, and without effect, if the state has changed since the repair was planned.
        """
        return int(self._call("Repair", request, timeout_s=_LONG_TIMEOUT_S).changes)

    def changelog_stat(self, volume: str = "") -> changelog_pb2.StatReply:
        """The range of one node's changelog. `volume` selects the Raft group that has this volume."""
        request = changelog_pb2.StatRequest(volume=volume)
        return next(self._follow_referrals(lambda client: [AdminClient._call_node(client, "Changelog.Stat", request)]))  # type: ignore[no-any-return]

    def watch(self, request: changelog_pb2.WatchRequest) -> Iterator[changelog_pb2.Changes]:
        """Stream changes from the first node that can provide them, until that node stops. Raises WatchRefused too.

        If a node lacks the changes, the others are tried, and then those that it names, which may be at another site.
        """
        return self._follow_referrals(partial(AdminClient._watch_here, request=request))

    def _watch_here(self, request: changelog_pb2.WatchRequest) -> Iterator[changelog_pb2.Changes]:
        search = NodeSearch(self.addresses, request)
        while node := search.next_node():
            stream = None
            try:
                self._check_reachable(node)
                stream = changelog_pb2_grpc.ChangelogStub(self._channels.get(node)).Watch(search.request, **self._options(None))
                for batch in self._unless_silent(node, stream):
                    search.note_message(batch)
                    yield batch
                if search.is_done_at(node):
                    return
            except _NotHere as unreachable:
                search.note_failure(node, unreachable.error, ())
            except grpc.RpcError as error:
                failure, trailers = self._failure(node, error, reads=True).error, trailers_of(error)
                if isinstance(failure, _Referred):
                    raise failure from error
                if is_unavailable(error):
                    self._try_last(node)
                named = filter(None, trailers.get(NODES_KEY, "").split(","))
                search.note_failure(node, refusal_of(failure, trailers), _resolve_wildcards(named, parse_address(node)))
            finally:
                if stream is not None:
                    stream.cancel()
        raise search.best_error()

    def _unless_silent(self, node: str, stream: Any) -> Iterator[changelog_pb2.Changes]:
        """Yield the messages of a Watch. Raises _NotHere if the node takes too long for one, and grpc.RpcError."""
        while True:
            timer = threading.Timer(WATCH_SILENT_MAX_S, stream.cancel)
            timer.daemon = True
            timer.start()
            try:
                message = next(stream, None)
            except grpc.RpcError as error:
                if not stream.cancelled():
                    raise
                self._try_last(node)
                problem = f"the server at {node} has sent nothing for {WATCH_SILENT_MAX_S:g} s; check whether it hangs"
                raise _NotHere(ClientError(problem, exit_code=ExitCode.UNAVAILABLE), None) from error
            finally:
                timer.cancel()
            if message is None:
                return
            yield message

    def _try_last(self, node: str) -> None:
        self.addresses = tuple(sorted(self.addresses, key=lambda address: address == node))

    def ask_source(self) -> int:
        """Let this mirror call its source, and return the SourceAnswer."""
        request = changelog_pb2.MirrorStatusRequest(ask_source=True)
        return int(self._call("Mirror.Status", request, timeout_s=_LONG_TIMEOUT_S, reads=True).source_answer)

    def owner_position(self, timeout_s: float) -> int:
        """Let this mirror find out which index of its source covers all changes so far. Fails with EAGAIN if it cannot."""
        reply = self._call("Mirror.Status", changelog_pb2.MirrorStatusRequest(ask_owner_index=True), timeout_s, reads=True)
        if not reply.HasField("owner_index"):
            raise ClientError("the mirror's leader cannot ask its source; upgrade it, and check `keelfs mirror status`")
        return int(reply.owner_index)

    def mirror_status(self) -> changelog_pb2.MirrorStatusReply:
        return self._call("Mirror.Status", changelog_pb2.MirrorStatusRequest(), reads=True)  # type: ignore[no-any-return]

    def promote_mirror(self, *, force: bool) -> changelog_pb2.PromoteReply:
        """Promote this mirror, so that it replaces its source."""
        return self._call("Mirror.Promote", changelog_pb2.PromoteRequest(force=force), timeout_s=_LONG_TIMEOUT_S)  # type: ignore[no-any-return]

    def hand_over(self, request: changelog_pb2.HandOverRequest) -> None:
        self._call("Mirror.HandOver", request)

    def repoint_mirror(self, source: str) -> int:
        """Point a mirror at the new addresses of its source, or at the cluster that has replaced the source.

        Returns the index from which the mirror follows.
        """
        return int(
            self._call("Mirror.Follow", changelog_pb2.FollowOwnerRequest(source=source), timeout_s=_LONG_TIMEOUT_S).index
        )

    def mirrors(self) -> list[changelog_pb2.KnownMirror]:
        """The mirrors of this cluster."""
        return list(self._call("Mirror.List", changelog_pb2.ListMirrorsRequest(), reads=True).mirrors)

    def forget_mirror(self, cluster: str, *, missing_ok: bool = False) -> str:
        """Stop keeping data for this mirror; returns its full id."""
        try:
            return str(self._call("Mirror.Forget", changelog_pb2.ForgetMirrorRequest(cluster=cluster)).cluster)
        except ClientError as error:
            if missing_ok and error.errno == _errno.ENOENT:
                return ""
            raise

    def proceed_without_mirrors(self) -> None:
        """End this Raft group's wait for its mirrors."""
        self._call("Mirror.Proceed", changelog_pb2.ProceedRequest())

    def now_s(self) -> float:
        """The node's time of day, in seconds since the epoch."""
        return self.status(brief=True).time_ns / 1e9

    def report_mirror(self, request: changelog_pb2.ReportRequest) -> None:
        """Report that a mirror has all changes up to an index, and still needs the later ones."""
        self._call("Mirror.Report", request)

    def set_mirror_store(self, url: str, only: Sequence[str] = ()) -> None:
        """Set the store for the mirror's copies of the data. An empty `url` turns copying off.

        If `only` is not empty, only those volumes are copied.
        """
        self._call("Mirror.SetStore", changelog_pb2.SetStoreRequest(url=url, only=only))

    def mirror_arrived(self, after: int) -> changelog_pb2.ArrivedReply:
        """Slices that the mirror received after a position."""
        return self._call("Mirror.Arrived", changelog_pb2.ArrivedRequest(after=after), reads=True)  # type: ignore[no-any-return]

    def slice_digests(self, slices: Sequence[int]) -> list[bytes]:
        """The block digests of each slice, or b"" for one that has none."""
        digests: list[bytes] = []
        while len(digests) < len(slices):
            request = changelog_pb2.DigestsRequest(slices=slices[len(digests) :])
            digests += self._call("Mirror.Digests", request, reads=True).digests
        return digests

    def mirror_copied(self, report: changelog_pb2.CopyReport) -> None:
        """Report the progress of copying."""
        self._call("Mirror.Copied", report, reads=True)  # idempotent

    def mirror_surveyed(self, survey: changelog_pb2.Survey) -> None:
        """Report what a volume lacks after a promotion."""
        self._call("Mirror.Surveyed", survey, reads=True)  # idempotent

    def find_files(self, request: changelog_pb2.FindFilesRequest) -> Iterator[changelog_pb2.FoundFiles]:
        """Stream the files that use some ranges of slices."""
        return self._pieces("Mirror.FindFiles", request)

    # the cluster

    def members(self, *, at_leader: bool = False) -> admin_pb2.MembersReply:
        """Return the members as one node sees them. With `at_leader`, try the last known leader first."""
        if at_leader and self._leader:
            with suppress(_NotHere):
                return self._call_once(  # type: ignore[no-any-return]
                    self._leader, "Members", admin_pb2.MembersRequest(), None, reads=True, relay=self._relays
                )
        return self._call_node("Members", admin_pb2.MembersRequest())  # type: ignore[no-any-return]

    def add_member(self, name: str, incarnation: str, peer: str, client: str, admin: str) -> admin_pb2.MembersReply:
        request = admin_pb2.AddMemberRequest(name=name, incarnation=incarnation, peer=peer, client=client, admin=admin)
        return self._call("AddMember", request)  # type: ignore[no-any-return]

    def introduce(self, peers: Mapping[str, str]) -> None:
        """Send one node the peer addresses of these members."""
        self._call_node("Introduce", admin_pb2.IntroduceRequest(peers=peers))

    def promote_member(self, name: str) -> admin_pb2.MembersReply:
        return self._call("PromoteMember", admin_pb2.MemberRequest(name=name))  # type: ignore[no-any-return]

    def remove_member(self, name: str, *, force: bool = False) -> admin_pb2.MembersReply:
        return self._call("RemoveMember", admin_pb2.MemberRequest(name=name, force=force))  # type: ignore[no-any-return]

    def transfer(self, name: str = "") -> admin_pb2.MembersReply:
        """Hand leadership to `name`, or to the best follower."""
        return self._call("TransferLeadership", admin_pb2.TransferLeadershipRequest(name=name))  # type: ignore[no-any-return]

    def choose_leader(self, group: int, name: str = "") -> admin_pb2.MembersReply:
        """Transfer a Raft group's leadership, and keep it from being rebalanced right away (admin/node/group_rules.py)."""
        client = self.of_group(group)  # `self`, if the cluster has only one group
        reply = client.transfer(name)
        return reply if client is self else AdminClient._call(client, "KeepLeadership", admin_pb2.KeepLeadershipRequest())

    def finalize(self) -> admin_pb2.FinalizeReply:
        """Raise the format of the state to the newest that all nodes support."""
        return self._call("Finalize", admin_pb2.FinalizeRequest(), _TREE_TIMEOUT_S)  # type: ignore[no-any-return]

    def mark_digest(self, follows: int = 0, after: bytes = b"") -> admin_pb2.MarkDigestReply:
        """Append a marker entry to the log, at which every node computes the digest of a range of keys.

        To continue with the next range, pass the previous marker's index as `follows`, and the last key of its range as
        `after`.
        """
        request = admin_pb2.MarkDigestRequest(previous_index=follows, after=after)
        return self._call("MarkDigest", request, reads=True)  # type: ignore[no-any-return]

    # how calls are made

    @property
    def _relays(self) -> bool:
        return time.monotonic() < self._relays_until_s

    def _options(self, timeout_s: float | None, *, relay: bool = False) -> dict[str, Any]:
        timeout_s = None if timeout_s == math.inf else timeout_s
        machine = MACHINE_KEY, quote(os.fsencode(socket.gethostname()))
        metadata = (*self.metadata, machine, referral.RELAY if relay else referral.NO_RELAY)
        metadata += ((referral.CLUSTER_KEY, self.cluster_id),) if self.cluster_id else ()
        return {"timeout": self._timeout_s if self._hurried else timeout_s, "metadata": metadata}

    def _pieces(self, method: str, request: Any) -> Iterator[Any]:
        """Make a streaming call to the leader, and yield its replies.

        The stream needs no deadline: the node closes it if it stalls, and keepalives detect a dead node.
        """
        return self._follow_referrals(lambda client: AdminClient._call_leader(client, method, request, math.inf, reads=True))

    def _continue_stream(self, node: str, first: list[Any], rest: Iterator[Any]) -> Iterator[Any]:
        """Yield the pieces in `first`, and then the rest of their stream. Raises ClientError."""
        yield from first
        try:
            yield from rest
        except grpc.RpcError as error:
            failure = self._failure(node, error, reads=True).error
            if _BROKEN_CONNECTION_TEXT in str(failure):  # streaming calls only read, so nothing can have taken effect
                failure = ClientError(f"the connection to {node} broke; repeat the command", exit_code=failure.exit_code)
            raise failure from error

    def _call(self, method: str, request: Any, timeout_s: float | None = None, *, reads: bool = False) -> Any:
        """Call the leader, following redirects and referrals. Set `reads` if the call is safe to repeat."""
        return next(
            self._follow_referrals(lambda client: [AdminClient._call_leader(client, method, request, timeout_s, reads=reads)])
        )

    def _call_leader(self, method: str, request: Any, timeout_s: float | None, *, reads: bool) -> Any:
        rounds = self._rounds(may_be_stale=reads)
        while True:
            failures = next(rounds)
            queue = [self._leader, *self.addresses] if self._leader else list(self.addresses)
            attempts: dict[str, int] = {}
            leader_hints: dict[str, str | None] = {}  # the leader according to each node; None if the node was not reached
            while queue and sum(attempts.values()) < len(self.addresses) + _HOPS_MAX:
                node = queue.pop(0)
                if attempts.get(node, 0) >= 2 or (node in attempts and node != self._leader):
                    continue
                attempts[node] = attempts.get(node, 0) + 1
                try:
                    return self._call_once(node, method, request, timeout_s, reads=reads, relay=self._relays)
                except _NotHere as failure:
                    failures.append(failure)
                    self._leader = failure.leader or ""
                    leader_hints[node] = failure.leader
                    # If this client could not reach the leader, relay the call through a follower that has named that leader.
                    followers = [
                        other for other, leader in leader_hints.items() if leader and leader_hints.get(leader, "") is None
                    ]
                    if followers and not self._relays:
                        self._leader, self._relays_until_s = followers[0], time.monotonic() + referral.RELAY_S
                    if self._leader:
                        queue.insert(0, self._leader)
            self._relays_until_s = 0.0  # stop relaying: the leader is probably dead, and its successor may be reachable

    def _call_node(self, method: str, request: Any, timeout_s: float | None = None) -> Any:
        """Call the first node that answers. A node that is still starting is retried for up to `election_s`."""
        rounds = self._rounds(may_be_stale=bool(self._channels))
        while True:
            failures = next(rounds)
            for node in self.addresses:
                try:
                    return self._call_once(node, method, request, timeout_s, reads=True)
                except _NotHere as failure:
                    failures.append(failure)

    def _rounds(self, *, may_be_stale: bool) -> Iterator[list[_NotHere]]:
        """Pace the rounds of attempts over all nodes. Each round gets a list, to which the caller appends its failures.

        Raises ClientError when another round would be pointless. With `may_be_stale`, a broken connection gets one more round,
        because gRPC may notice only now that a node has restarted.
        """
        until_s = time.monotonic() - self._channels.lookups_s + self.election_s
        while True:
            failures: list[_NotHere] = []
            yield failures
            until_s += sum(failure.worked_s for failure in failures)
            if not (may_be_stale and any(_BROKEN_CONNECTION_TEXT in str(failure) for failure in failures)):
                retryable = [failure for failure in failures if failure.leader is not None]
                if not retryable or time.monotonic() - self._channels.lookups_s > until_s:
                    raise (retryable or failures)[-1].error
                time.sleep(_RETRY_DELAY_S)
            may_be_stale = False

    def _call_once(
        self, node: str, method: str, request: Any, timeout_s: float | None, *, reads: bool, relay: bool = False
    ) -> Any:
        """Make one call to `node`.

        Raises _NotHere if the call may be sent again, because it had no effect or `reads` is set. Otherwise raises ClientError.
        """
        self._check_reachable(node)
        service, _, name = method.rpartition(".")
        call: Callable[..., Any] = getattr(_SERVICES.get(service, admin_pb2_grpc.AdminStub)(self._channels.get(node)), name)
        began_s = time.monotonic()
        try:
            reply = call(request, **self._options(timeout_s or self._timeout_s, relay=relay))
            # Fetch a stream's first piece now, so that a refusal is raised here, where it can be retried.
            if isinstance(call, grpc.UnaryStreamMultiCallable):
                reply = self._continue_stream(node, list(itertools.islice(reply, 1)), reply)
        except grpc.RpcError as error:
            failure = self._failure(node, error, reads=reads)
            if isinstance(failure.error, _Referred):
                raise failure.error from None
            # Only an interrupted long call extends the retry deadline. Otherwise a slow refusal would be retried forever.
            if (timeout_s or 0) >= _LONG_TIMEOUT_S and is_interruption(error):
                failure.worked_s = time.monotonic() - began_s
            may_resend = is_unavailable(error) and (reads or is_unsent(error) or _is_of_stranger(error))
            if self._hurried and reads and error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                may_resend = True
                self._try_last(node)
            elif may_resend and failure.leader is None:
                self._try_last(node)  # or each call of a command would wait for a node that hangs
            if failure.leader == "" or (may_resend and failure.leader is None):
                self._channels.try_other_ip(node)
            if failure.leader is not None or may_resend:
                raise failure from error
            raise failure.error from error
        self._verified_nodes.add(node)
        return reply

    def _check_reachable(self, node: str) -> None:
        """Raise _NotHere unless `node` has a channel, or accepts TCP connections."""
        try:
            if not (ips := self._channels.needs_check(node, self.addresses)):
                return
        except OSError as error:
            # Check the host name before the TLS settings. A mistyped path is parsed as a host name, and advice about TLS would
            # mislead.
            host, cause = parse_address(node).host, ", and no name server answers" * (error.errno == socket.EAI_AGAIN)
            message = f"cannot find the host {host!r}{cause}; check the name, or the path if you meant a mountpoint"
            raise _NotHere(ClientError(message, exit_code=ExitCode.UNAVAILABLE), None) from error
        if (reason := self._access.refusal(parse_address(node))) is not None:
            raise _NotHere(ClientError(f"{node}: {reason}", exit_code=ExitCode.DENIED), None)
        try:
            self._channels.check(node, ips)
        except OSError as error:
            raise _NotHere(self._no_server_error(node), None) from error

    def _no_server_error(self, node: str) -> ClientError:
        advice = (
            f"{pods.CHECK_POD if pods.in_pod() else pods.START_SERVER} "
            "Otherwise name the right address with --admin. You also need that if the nodes of another user's mount have moved."
            if self.group == 1
            else f"Start that node. If it is running, its log says why Raft group {self.group} is not."
        )
        return ClientError(f"no server answers on the admin address {node}. {advice}", exit_code=ExitCode.UNAVAILABLE)

    def _failure(self, node: str, error: grpc.RpcError, *, reads: bool) -> _NotHere:
        """Translate a gRPC error from `node`. The result's `leader` is not None if a retry may succeed."""
        code, details = error.code(), error.details() or ""
        trailers = trailers_of(error)
        if is_broken(error):
            if code is grpc.StatusCode.CANCELLED:
                if self._is_closed:  # by another thread, which wants the call to end
                    raise ClientError("the call was cancelled") from error
                self._verified_nodes.add(node)  # only a server that has accepted the connection can cancel a call
            self._channels.drop(node)
            return _NotHere(self._unreachable(node, details), None)
        if _is_of_stranger(error):
            return _NotHere(ClientError(f"{node}: {details}", exit_code=ExitCode.UNAVAILABLE), None)
        if code is grpc.StatusCode.UNAUTHENTICATED and self._access.tls is not None:
            return _NotHere(admin_port_failure(self._access.tls.files, node, details), None)
        if code is grpc.StatusCode.DEADLINE_EXCEEDED:
            timeout = ClientError(f"the server at {node} did not answer in time", exit_code=ExitCode.UNAVAILABLE)
            return _NotHere(timeout, None)
        if code is grpc.StatusCode.UNIMPLEMENTED and "keelfs-reason" not in trailers:
            return _NotHere(
                ClientError(f"the server at {node} does not know this call; upgrade the servers", errno=_errno.ENOSYS), None
            )
        if trailers.get("keelfs-reason") == referral.REASON and trailers.get(referral.GROUP_KEY, "").isdecimal():
            addresses = _resolve_wildcards(trailers.get(referral.ADDRESSES_KEY, "").split(","), parse_address(node))
            return _NotHere(_Referred(int(trailers[referral.GROUP_KEY]), addresses), None)
        errno_text = trailers.get("keelfs-errno", "")
        errno = int(errno_text) if errno_text.isdigit() else 0
        name = _errno.errorcode.get(errno, "")
        text = _CALL_NAME.sub("this", (details or code.name).removeprefix(f"{name}: "))
        message = f"{text} ({name})" if name else text
        client_error = ClientError(message, exit_code=_EXIT_CODES.get(code, ExitCode.FAILURE), errno=errno)
        if "keelfs-junction" in trailers:
            client_error = BelowJunction(message, trailers["keelfs-junction"])
        reason = trailers.get("keelfs-reason", "")
        is_retryable = code is grpc.StatusCode.UNAVAILABLE and (
            reason in _RETRYABLE_REASONS or (reads and reason == "no-quorum")
        )
        return _NotHere(client_error, trailers.get("keelfs-leader", "") if is_retryable else None)

    def _unreachable(self, node: str, details: str) -> ClientError:
        """The error for a node that could not be reached, or did not answer."""
        if "Connection refused" in details:
            return self._no_server_error(node)
        if node in self._verified_nodes:
            message = f"the connection to {node} {_BROKEN_CONNECTION_TEXT}; check before you repeat it"
            return ClientError(message, exit_code=ExitCode.UNAVAILABLE)
        tls = self._access.tls
        if tls is None:
            message = f"{node} does not answer like the admin port of a KeelFS server. {port_advice(node)}. {TLS_ADVICE}"
            return ClientError(message, exit_code=ExitCode.UNAVAILABLE)
        if any(text in details for text in _SILENT_PEER_TEXTS):
            message = f"{node} accepts connections but does not answer; check whether its server hangs or is overloaded"
            return ClientError(message, exit_code=ExitCode.UNAVAILABLE)
        return admin_port_failure(tls.files, node, details)


def _is_of_stranger(error: grpc.RpcError) -> bool:
    return trailers_of(error).get("keelfs-reason") == referral.STRANGER


def _resolve_wildcards(addresses: Iterable[str], node: Address) -> tuple[str, ...]:
    """Replace wildcard hosts, such as 0.0.0.0, with the host of the `node` that reported the addresses."""
    return tuple([str(parse_address(address).as_reported_by(node)) for address in addresses])


def client_for(addresses: str | Sequence[str], timeout_s: float = _TIMEOUT_S, *, target: str = "") -> AdminClient:
    """Return an AdminClient with the TLS settings for a command's target."""
    site = settings_for(target)
    tls = site.tls_files((addresses,) if isinstance(addresses, str) else addresses)
    return AdminClient(addresses, timeout_s, tls=tls, insecure=site.insecure)


def admin(addresses: str | Sequence[str], timeout_s: float = _TIMEOUT_S, *, target: str = "") -> closing[AdminClient]:
    """Like `client_for`, but return a context manager that closes the client."""
    return closing(client_for(addresses, timeout_s, target=target))


def cluster_client(server: str, admin_at: str, target: str = "") -> AbstractContextManager[AdminClient]:
    """Return a self-closing client for the cluster that a command's arguments `server` and `admin_at` name.

    If `server` was derived from another argument, pass that as `target`, which selects the TLS settings.
    """
    return admin(server_admin_addresses(server, admin_at), target=target or server)
