"""Probes of a cluster.

They first fetch the caller's grants and then make only permitted calls, because the servers count and log every refusal.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from google.protobuf.message import Message

from keelfs import __version__
from keelfs.admin.doctor import facts
from keelfs.admin.doctor.probe import Probe, Probes
from keelfs.admin.doctor.probes import credentials, network, store
from keelfs.admin.doctor.scope import DoctorScope, Remote
from keelfs.admin.node import cluster_view
from keelfs.admin.node.cluster_view import ClusterView
from keelfs.admin.node.group_activity import Leaders
from keelfs.admin.node.problems import ProblemKind
from keelfs.base.errors import ClientError
from keelfs.client.volume_url import VolumeUrl, parse_address
from keelfs.core.access import grant
from keelfs.core.access.grant import Role
from keelfs.core.cluster.catalog import FIRST
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import activity_pb2, admin_pb2
from keelfs.rpc.admin_client import AdminClient
from keelfs.tls.certificates import describe

_VOLUMES_MAX: Final = 8
_ALL_MOUNTS: Final = activity_pb2.MountsRequest(limit=500)
_CLOCK_READINGS: Final = 3
_OPERATOR_FACTS: Final = (facts.HealthFacts, facts.NodeClock, facts.Versions, facts.Hints)


class ClusterProbes:
    """Probes a cluster. `replies` keeps the nodes' replies for the support bundle, by file name."""

    def __init__(self, probes: Probes, scope: DoctorScope, remote: Remote) -> None:
        self.replies: dict[str, Probe[Message]] = {}
        self._probes = probes
        self._scope = scope
        self._remote = remote
        self._volumes: Probe[admin_pb2.ListVolumesReply] | None = None

    def observe(self) -> None:
        if self._remote.lacks_credentials:
            reason = "this command lacks the mount's credentials; run it as the user who mounted it, or give the same options"
            self._probes.note(facts.HealthFacts, "", facts.Unknown(reason))
            self._probes.note(facts.StoreFacts, "", facts.Unknown(reason))
            return
        roles = self._roles()
        is_operator = roles is None or bool(roles & {Role.ADMIN, Role.OPERATOR})
        view = self._fetch_view() if is_operator else facts.Unknown("this needs a certificate with the role operator or admin")
        if isinstance(view, facts.Unknown):
            self._observe_named_nodes()
        else:
            self._observe_view(view)
        has_session = self._observe_volumes(roles)
        if isinstance(view, facts.Unknown):
            # If a session could be opened, the cluster is up, and a firewall may just be blocking the admin port.
            is_down = view.failed and not has_session
            for kind in _OPERATOR_FACTS:
                self._probes.note(kind, "", facts.Unknown("no node has answered" if is_down else view.reason))
            self._probes.note(facts.HealthFacts, "", facts.Unknown(view.reason, failed=is_down, down=is_down))

    def _client(self, addresses: str | Sequence[str]) -> contextlib.closing[AdminClient]:
        remote = self._remote
        return contextlib.closing(AdminClient(addresses, self._probes.limit_s, tls=remote.tls, insecure=remote.insecure))

    def _ask[T](self, address: str, call: Callable[[AdminClient], T], steps: int = 2) -> Probe[T]:
        """Start a probe that calls one node. A failure only skips the check, because the `health` check reports it."""

        def ask() -> T | facts.Unknown:
            try:
                with self._client(address) as client:
                    return call(client)
            except ClientError as error:
                return facts.Unknown(str(error))

        return self._probes.start(ask, steps)

    def _roles(self) -> set[Role] | None:
        """Probe the caller's credentials, and return its roles on the admin port, or None if they are unknown."""
        probes, tls, token = self._probes, self._remote.tls, self._remote.token
        if token is not None:
            if token.path is not None:
                credentials.observe_token_file(probes, token.path)
            else:
                probes.observe(facts.TokenFacts, "given to this command", lambda: credentials.token(token.current()))
        if tls is None:
            probes.note(facts.Grants, "", facts.Unknown("without TLS, there are no grants"))
            return None
        if tls.cert is None or tls.key is None:
            return {Role.MOUNT}
        credentials.observe_files(probes, tls.ca, tls.cert, tls.key)
        certificate = probes.start(partial(describe, tls.cert)).result()
        if isinstance(certificate, facts.Unknown) or certificate.kind != "client":  # a cluster's own nodes need no grant
            return None
        reason = ""
        for probe in [
            self._ask(address, lambda client: client.grants(certificate.name), steps=1) for address in self._remote.admins
        ]:
            if not isinstance(reply := probe.result(), facts.Unknown):
                grants = tuple(map(grant.decode, reply.grants_json))
                wants_mount = self._scope.wants_mount and self._remote.url is not None
                fact = facts.Grants(certificate.name, grants, time.time(), wants_mount)
                probes.note(facts.Grants, certificate.name, fact)
                return {own_grant.role for own_grant in fact.grants if not own_grant.has_expired(fact.now_s)}
            reason = reply.reason
        probes.note(facts.Grants, certificate.name, facts.Unknown(reason))
        return None

    def _fetch_view(self) -> ClusterView | facts.Unknown:
        view = self._probes.start(partial(cluster_view.query_all_groups, self._remote.admins, self._client), steps=4).result()
        if isinstance(view, facts.Unknown) or not view.cluster_id:  # only the first Raft group reports the ID
            return view
        if self._remote.cluster_id not in ("", *(group.cluster_id for group in view.groups)):
            return facts.Unknown(f"another cluster answers at {self._remote.admins[0]}; name this one's address with --admin")
        return view

    def _observe_named_nodes(self) -> None:
        remote = self._remote
        for client, admin in zip(remote.clients, remote.admins, strict=False):
            self._observe_node(str(client), str(client), admin, "")

    def _observe_node(self, name: str, client: str, admin: str, peer: str) -> None:
        is_node = bool(self._scope.directories)
        ports = [
            facts.PortFacts("client", client, True),
            facts.PortFacts("admin", admin, is_node),
            facts.PortFacts("peer", peer, is_node),
        ]
        tls = self._remote.tls
        network.observe(self._probes, name, [port for port in ports if port.address], tls.ca if tls is not None else None)

    def _observe_view(self, view: ClusterView) -> None:
        probes = self._probes
        probes.note(facts.HealthFacts, "", facts.HealthFacts(view))
        for node in view.nodes:
            # A single server announces the address on which it listens, which may be 0.0.0.0.
            client = node.client if node.peer else str(self._remote.clients[0])
            self._observe_node(node.name, client, node.admin, node.peer)
            if node.answers:
                self.replies[f"status-{node.name}"] = self._ask(node.admin, AdminClient.status)
                self.replies[f"members-{node.name}"] = self._ask(node.admin, AdminClient.members)
                probes.observe(facts.NodeClock, node.name, self._ask(node.admin, _clock).result, steps=3)
        for group in view.others:
            self._observe_group(group)
        leader = next((node.admin for node in view.nodes if node.name == view.leader and node.answers), "")
        if not leader and not any(group.leader for group in view.others):
            probes.note(facts.Versions, "", _versions(view, None))
            probes.note(facts.Hints, "", facts.Unknown("there is no leader"))
            return
        if view.others:
            self._volumes = self._ask_groups(view, lambda leaders: admin_pb2.ListVolumesReply(volumes=leaders.volumes().value))
            overview = self._ask_groups(view, lambda leaders: leaders.overview().value)
            mounts = self._ask_groups(view, lambda leaders: leaders.mounts(_ALL_MOUNTS).value)
        else:
            self._volumes = self._ask(leader, lambda client: admin_pb2.ListVolumesReply(volumes=client.volumes()))
            overview = self._ask(leader, AdminClient.overview)
            mounts = self._ask(leader, lambda client: client.mounts(_ALL_MOUNTS))
        self.replies |= {"volumes": self._volumes, "activity": overview, "mounts": mounts}
        probes.observe(facts.Versions, "", partial(_versions, view, mounts), steps=3)
        probes.observe(facts.Hints, "", partial(_hints, overview), steps=3)
        for group in view.groups:
            if group.leader:
                mirror = self._ask(group.leader_first[0], AdminClient.mirror_status)
                self.replies["mirror" if group.group <= FIRST else f"mirror-group-{group.group}"] = mirror

    def _observe_group(self, view: ClusterView) -> None:
        """Probe the nodes of an additional Raft group, which has its own ports but runs on the first group's machines."""
        for node in view.nodes:
            if node.answers:
                client = parse_address(node.client).as_reported_by(self._remote.clients[0])
                self._observe_node(f"{node.name}, group {view.group}", str(client), node.admin, node.peer)
                self.replies[f"status-{node.name}-group-{view.group}"] = self._ask(node.admin, AdminClient.status)
                self.replies[f"members-{node.name}-group-{view.group}"] = self._ask(node.admin, AdminClient.members)

    def _ask_groups[T](self, view: ClusterView, call: Callable[[Leaders], T]) -> Probe[T]:
        """Start a probe that calls the groups that have a leader. A failure only skips the check."""

        def ask() -> T | facts.Unknown:
            try:
                return call(Leaders(view.with_leaders, self._client, self._probes.limit_s))
            except ClientError as error:
                return facts.Unknown(str(error))

        return self._probes.start(ask, 2)

    def _observe_volumes(self, roles: set[Role] | None) -> bool:
        """Probe the volumes and their stores. Returns whether a session could be opened."""
        remote = self._remote
        if roles is not None and not roles & {Role.ADMIN, Role.MOUNT}:
            urls, reason = [], "this needs a grant to mount"
        elif remote.url is not None:
            urls, reason = [remote.url], ""
        else:
            urls, reason = self._volume_urls(), "no volume is known; name one in the URL"
        if not urls:
            self._probes.note(facts.StoreFacts, "", facts.Unknown(reason))
        return store.observe(self._probes, remote, urls, needs_keys=not self._scope.is_running_here)

    def _volume_urls(self) -> list[VolumeUrl]:
        """Return the URL of one volume for each combination of store and data access mode."""
        if self._volumes is None or isinstance(reply := self._volumes.result(), facts.Unknown):
            return []
        by_store: dict[tuple[str, str], str] = {}
        for volume in reply.volumes:
            if not volume.destroyed and not volume.loading:
                settings = VolumeSettings.parse(volume.settings_json)
                by_store.setdefault((settings.store_url, settings.data_access), volume.name)
        names = list(by_store.values())
        if unchecked := names[_VOLUMES_MAX:]:
            self._probes.note(
                facts.StoreFacts, "", facts.Unknown(f"{len(unchecked)} more stores; name a volume in the URL to check one")
            )
        return [VolumeUrl(self._remote.clients, name) for name in names[:_VOLUMES_MAX]]


def _clock(client: AdminClient) -> facts.NodeClock:
    """Measure a node's clock offset.

    The node reads its clock at an unknown moment during a call, so the shortest of several calls gives the smallest error.
    """
    readings = []
    for _ in range(_CLOCK_READINGS):
        before_s = time.time()
        node_time_s = client.status().time_ns / 1e9
        after_s = time.time()
        readings.append(facts.NodeClock(node_time_s - (before_s + after_s) / 2, (after_s - before_s) / 2))
    return min(readings, key=lambda reading: reading.error_s)


def _versions(view: ClusterView, mounts: Probe[activity_pb2.MountsReply] | None) -> facts.Versions:
    reply = mounts.result() if mounts is not None else facts.Unknown("")
    mount_versions = () if isinstance(reply, facts.Unknown) else tuple(mount.version for mount in reply.mounts if mount.version)
    node_versions = dict.fromkeys((node.name, node.version) for group in view.groups for node in group.nodes if node.answers)
    return facts.Versions(__version__, tuple(node_versions), mount_versions)


def _hints(overview: Probe[activity_pb2.OverviewReply]) -> facts.Hints | facts.Unknown:
    reply = overview.result()
    if isinstance(reply, facts.Unknown):
        return reply
    reported_by_health = set(ProblemKind)
    return facts.Hints(tuple((hint.text, hint.advice) for hint in reply.hints if hint.cause not in reported_by_health))
