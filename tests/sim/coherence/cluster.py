"""Production servers and clients on simulated hosts, and the patches that make them run there."""

from __future__ import annotations

import asyncio
import json
import math
import os
import random
import sys
import uuid
from collections import Counter
from collections.abc import Coroutine
from functools import partial, partialmethod
from pathlib import Path
from types import SimpleNamespace

from jepsen.history import Operation
from keelfs.api import async_file, client, lent, runner
from keelfs.base.chance import CHANCE
from keelfs.base.resolver import Resolver
from keelfs.base.tasks import in_daemon_thread
from keelfs.base.workers import Workers
from keelfs.client.data.uploader import Uploader
from keelfs.client.operations import Caller
from keelfs.client.session import dialer
from keelfs.core import invariants
from keelfs.core.cluster import formats
from keelfs.metaserver import known_hosts, server
from keelfs.metaserver.config import ServerConfig
from keelfs.metaserver.port.client_port import FramedListener
from keelfs.metaserver.port.ports import ServedAddresses
from keelfs.metaserver.vitals import Vitals
from keelfs.objects import ownership
from keelfs.objects.stores import open_store
from keelfs.protos import admin_pb2
from keelfs.raft import membership
from keelfs.raft.cluster.replicator import ClusterOptions, ClusterReplicator
from keelfs.raft.log import identity, wal
from keelfs.raft.log.raft_log import RaftLogOptions
from keelfs.raft.offline.founding import found_cluster, join_cluster
from tests.kit.servers.faulty_disk import FaultyDisk, InlineHousekeeper
from tests.kit.servers.fixed_policy import FixedPolicy
from tests.sim.coherence.hosts import Host, Network, pause, stable_hash
from tests.sim.coherence.mounts import CALLER, Mount
from tests.sim.coherence.offices import Offices
from tests.sim.world import Violation, World

SESSION_TTL_S = 10.0
_CLIENT, _ADMIN, _PEER = 7420, 7421, 7422
_WAL = wal.WalOptions(segment_bytes=1 << 20, first_segment_bytes=1 << 16)


class _Ports:
    """The client port without its sockets. There is no admin port."""

    def __init__(self, resources, leadership, *rest) -> None:
        self._config = resources.config
        self._listener = FramedListener(leadership, resources.on_fatal)

    async def start(self) -> ServedAddresses:
        asyncio.get_running_loop().ports[_CLIENT] = self._listener._admit
        return ServedAddresses(self._config.listen, self._config.admin)


async def _upload_slowly(uploader: Uploader, request, *arguments):
    network = asyncio.get_running_loop().network
    while math.isinf(network.upload_s):
        await pause(0.1)
    if network.upload_s:
        await pause(network.rng.uniform(0.3, 1) * network.upload_s)
    return await request(uploader, *arguments)


def make_process_deterministic(world: World) -> None:
    """Permanently patch this process to make threads, ports, user IDs, randomness and the order of sets deterministic."""

    def in_thread(_, call, *arguments):
        return asyncio.get_running_loop().run_in_executor(None, call, *arguments)

    Workers.run = Workers.send = in_thread
    modules = [module for name, module in sys.modules.items() if name.startswith("keelfs.")]
    for module in modules:  # includes the defining module, so later imports get the replacement too
        if vars(module).get("in_daemon_thread") is in_daemon_thread:
            module.in_daemon_thread = partial(in_thread, None)
    wal.HousekeepingThread = InlineHousekeeper
    server.Ports = _Ports
    Resolver._literal = lambda _, host: host  # the simulated network routes by name
    known_hosts.run = lambda *_: asyncio.sleep(0)
    Vitals.run = lambda *_: asyncio.sleep(0)  # it would probe the real disk
    on_host = SimpleNamespace(
        is_current=True,
        owned=set(),
        copiers=Workers("copy", 1),
        run=lambda work: work(),
        start=lambda work: asyncio.ensure_future(work()),
        run_delaying_forks=asyncio.ensure_future,
    )
    runner.runner = client.runner = async_file.runner = lent.runner = lambda: on_host
    client.Client.caller = lambda _: Caller(CALLER.get(), CALLER.get(), 1, True, ())

    dialer.machine_number = lambda: asyncio.get_running_loop().machine
    Uploader._request = partialmethod(_upload_slowly, Uploader._request)

    rng, seed = world.rng("system"), random.Random.seed
    os.urandom = random._urandom = rng.randbytes
    os.getpid = lambda: 1  # clients send it
    random.Random.seed = lambda self, value=None: seed(self, rng.random() if value is None else value)
    CHANCE.seed(world.seed)
    for module in modules:
        for kind in vars(module).values():
            if isinstance(kind, type) and kind.__module__ == module.__name__ and kind.__hash__ is object.__hash__:
                kind.__hash__ = stable_hash


class Node:
    """A machine. Its log is on a simulated disk, and its state in LMDB."""

    def __init__(self, network: Network, home: Path, name: str) -> None:
        self.name, self.directory, self.disk = name, str(home / name), FaultyDisk()
        self._network = network
        self.host = Host(network, name)
        self.server: server.Server | None = None
        self.raft: ClusterReplicator

    @property
    def member(self) -> membership.Member:
        disk_id = identity.load_or_create(self.disk, self.directory).node_id
        return membership.Member(self.name, disk_id, *(f"{self.name}:{port}" for port in (_PEER, _CLIENT, _ADMIN)), voter=False)

    @property
    def leads(self) -> bool:
        return self.server is not None and self.server.leader_state is not None

    def start(self) -> None:
        self.host = Host(self._network, self.name)
        self.host.create_task(self._serve()).add_done_callback(asyncio.Task.result)

    def kill(self, power_loss: random.Random | None = None) -> None:
        self.host.kill()
        self.disk = self.disk.rebooted(power_loss) if power_loss else self.disk.killed()
        if self.server is not None:
            self.server.store.close()
        self.server = None

    async def _serve(self) -> None:
        member = self.member
        config = ServerConfig(
            Path(self.directory),
            member.client,
            member.admin,
            True,
            member.name,
            peer_listen=member.peer,
            machine=self.host.machine,
            statistics=False,
            changelog_bytes=0,
            session_ttl_s=SESSION_TTL_S,
            watches_per_stream=16 if self._network.world.seed % 2 else 100_000,
        )
        self.server = server.Server(config, make_replication=self._replication)
        await self.server.start()
        await self.server.wait()

    def _replication(self, config: ServerConfig, state) -> ClusterReplicator:
        options = ClusterOptions(
            self.name,
            config.peer_listen,
            None,
            raft_log=RaftLogOptions(_WAL),
            state_format=formats.NEWEST,
            machine=config.machine,
        )
        self.raft = ClusterReplicator(self.directory, state, options, disk=self.disk, policy=FixedPolicy(inline=True))
        return self.raft


class Cluster:
    """Nodes with one volume, and mounts that are spread over them round-robin. Workloads run on a host without faults.

    The first `colocated` mounts run on the machines of nodes.
    """

    def __init__(self, world: World, home: Path, nodes: int, mounts: int, colocated: int = 0) -> None:
        self._colocated = colocated
        self.world, self.network = world, Network(world)
        self.programs = Host(self.network, "programs")
        self.is_working = True  # the workloads stop when this becomes False
        # The mounts that have just written "files", have taken a "lock", or are about to take a "free lock".
        self.last_writers: dict[str, Mount] = {}
        self.settled_s = 0.0  # the time by which all live mounts are connected and all dead ones have expired
        self.healed_s = -math.inf  # when the last fault ended
        self.single_failures: list[tuple[float, float]] = []  # the periods in which only one machine has failed
        self.counts = Counter[str]()  # for the report
        self.nodes = [Node(self.network, home, f"n{number}") for number in range(1, nodes + 1)]
        self.offices = Offices(world, self.nodes)
        first, *others = self.nodes
        first.disk.make_directory(first.directory)
        found_cluster(first.disk, first.directory, first.member, options=_WAL)
        for node in others:
            join_cluster(node.disk, node.directory, identity.load_identity(first.disk, first.directory).cluster_id, uuid.uuid4)
        for node in self.nodes:
            node.start()
        world.run_while(lambda: not first.leads, 10)
        self.complete(first.host.create_task(self._grow(f"file://{home}/objects")), "founding the cluster")
        self._all_mounts: list[Mount] = []  # keeps the dead ones, whose destructors must not run
        self.mounts = [self._start_mount(slot) for slot in range(mounts)]
        for mount in self.mounts:
            self.complete(mount.attaching, "an attach")

    @property
    def hosts(self) -> list[Host]:
        return [mount.host for mount in self.mounts]

    @property
    def direct_mounts(self) -> list[Mount]:
        """The mounts that use no proxy. If they share machines with nodes, these are on the leader's."""
        return [mount for mount in self.mounts if mount.attaching.done() and not mount.is_proxied]

    def _start_mount(self, slot: int) -> Mount:
        addresses = [f"{node.name}:{_CLIENT}" for node in self.nodes]
        machine = self.nodes[slot].name if slot < self._colocated else ""
        host, url = Host(self.network, f"client{slot}", machine), f"keel://{','.join(addresses)}/vol"
        self._all_mounts.append(Mount(host, len(self._all_mounts), url, addresses[slot % len(addresses)]))
        return self._all_mounts[-1]

    def replace_mount(self, mount: Mount, *, silently: bool = False) -> None:
        """Kill a mount, and start a new one on its machine."""
        mount.kill(silently=silently)
        slot = self.mounts.index(mount)
        self.mounts[slot] = self._start_mount(slot)

    def lose_power(self, machine: int, rng: random.Random) -> None:
        """Kill the node and the mount on a machine."""
        for node in self.nodes:
            if node.host.machine == machine:
                node.kill(power_loss=rng)
        for mount in self.mounts:
            if mount.host.machine == machine:
                self.replace_mount(mount, silently=True)

    def is_single_failure(self, from_s: float, until_s: float) -> bool:
        return any(begin_s <= from_s and until_s <= end_s for begin_s, end_s in self.single_failures)

    def is_at_risk(self, change: Operation) -> bool:
        """Whether the leader may have lost a change that has returned, so that only its mount still had it."""
        return self.offices.is_at_risk(change.called, change.returned)

    def may_have_lost(self, mount: Mount, change: Operation, number: int) -> bool:
        """Whether invariant L14 excuses the loss of a change. `number` is the mount's `last_change` when it returned."""
        if not mount.host.is_dead or mount.has_written_back(number) or self.is_single_failure(mount.died_s, mount.died_s):
            return False
        return self.is_at_risk(change)

    def other_mount(self, mount: Mount, rng: random.Random) -> Mount:
        return rng.choice([other for other in self.mounts if other is not mount])

    def set_quota(self, directory: str, **limits: int) -> None:
        leader = next(node for node in self.nodes if node.leads)
        request = admin_pb2.SetQuotaRequest(account=admin_pb2.QuotaAccount(volume="vol", path=f"/{directory}"), **limits)
        call = SimpleNamespace(
            require_grants=lambda: None, identity="", tenant=None, is_polling=False, entries_max=sys.maxsize, tops=lambda _: []
        )
        self.complete(leader.host.create_task(leader.server.admin.SetQuota(request, call)), "setting a quota")

    def check_replicas(self) -> None:
        """Require that all nodes reach the same state, and that it passes fsck's invariants."""
        stores = {node.name: node.server.store for node in self.nodes}
        if not self.world.run_while(lambda: len({store.index_applied for store in stores.values()}) > 1, 60):
            raise Violation(
                f"replicas are equal: they stay at the indexes {[store.index_applied for store in stores.values()]}"
            )
        first_state = set(stores["n1"].full_scan())
        for name, store in stores.items():
            if violations := invariants.check(store):
                raise Violation(f"fsck finds nothing: {name}: {violations[0]}")
            if differences := first_state.symmetric_difference(store.full_scan()):
                raise Violation(f"replicas are equal: n1 and {name} differ at the key {min(differences)[0]!r}")

    async def _grow(self, store: str) -> None:
        first, *others = self.nodes
        for node in others:
            await first.raft.change(partial(membership.add, member=node.member), force=True)
            await pause(1)
            await first.raft.change(partial(membership.promote, name=node.name))
        request = admin_pb2.CreateVolumeRequest(name="vol", settings_json=json.dumps({"store": store}), mode=0o777)
        volume = await first.server.admin.CreateVolume(request, SimpleNamespace(identity=""))
        owner = ownership.Owner(first.server.cluster_id, json.loads(volume.settings_json)["uuid"])
        ownership.write(open_store(store), "vol", owner)

    def run(self, program: Coroutine, description: str):
        """Start `program`, run the simulation until it has finished, and return its result."""
        return self.complete(self.programs.create_task(program), description)

    def complete(self, task: asyncio.Future, description: str, limit_s: float = 60.0):
        """Run the simulation until `task` is done, and return its result. Raise Violation after `limit_s`."""
        if not self.world.run_while(lambda: not task.done(), limit_s):
            raise Violation(f"{description} has not ended within {limit_s:g} s")
        return task.result()
