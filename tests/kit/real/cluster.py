"""Real servers and mounts for tests: one way to start, reach, break and stop them.

    with Cluster(home) as cluster:             # one server, as `keelfs server` runs it for its user
        cluster.start()                        # it serves a volume
        path = cluster.mount("a")              # any number of mounts, at home/NAME
        cluster.server.kill()                  # SIGKILL
        cluster.server.start()                 # on the same data; ready on return

    with Cluster(home, 3) as cluster:          # three or five nodes with certificates
        cluster.start()
        leader = cluster.leader()              # waits until one leads
        cluster.kill(leader)
        cluster.nodes[leader].start()
        cluster.same_state()                   # all are healthy, and have the same state

    with Cluster(home, 3, groups=3) as cluster:  # one process per Raft group and node; `kill` affects only group 1
        cluster.start()
        cluster.group_pid("n2", 3)               # finds another group's process by its lock file

Everything is below `home`: the data of a node in home/NAME, its output in home/NAME.log, file data in home/objects. Leaving
the context unmounts and stops all of it. tests/conftest.py has fixtures for `home`, and for a `cluster` that a module shares.

A server inside the test's own process is in tests/kit/servers/stream_peer.py (`serving`).
"""

from __future__ import annotations

import asyncio
import contextlib
import fnmatch
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from jepsen import pods
from jepsen.founding import add_groups, found_cluster, make_certificates
from jepsen.programs import Program, start_all
from keelfs.admin.node import cluster_view, group_directory, local_plan, processes, state_comparison
from keelfs.admin.node.cluster_view import ClusterView
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.health import HealthVerdict, judge
from keelfs.admin.node.local_plan import LocalNode, LocalPlan
from keelfs.base.errors import ClientError
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import VolumeUrl
from keelfs.config import own_certificates
from keelfs.config.settings import settings
from keelfs.objects.sharing import is_mark
from keelfs.protos import meta_pb2 as pb
from keelfs.rpc.admin_client import AdminClient, admin
from tests.kit.needs import require
from tests.kit.real import mortal
from tests.kit.real.pod_traits import CHOICE, Trait
from tests.kit.real.zygote import INHERITED_PATCH, zygote
from tests.kit.waiting import DEADLINE_S, wait_for

VOLUME: Final = "test"
#: The durability of volumes whose test sets none. KEELFS_TEST_MODE is `leases`, `dirsync` or `sync`
#: (docs/internals/testing.md).
DURABILITY: Final = {"leases": "async", "dirsync": "dirsync", "sync": "sync"}[os.environ.get("KEELFS_TEST_MODE", "leases")]
#: Environment variables for every program that the tests start, including those with their own environment.
SUITE_SETTINGS: Final = {
    "KEELFS_DEFAULT_DURABILITY": DURABILITY,  # of new volumes, however a test creates them
    "KEELFS_CACHE_FREE": "0",  # what the caches keep must not depend on how full this machine's disk is
}


def _require_fuse_for(arguments: Sequence[object]) -> None:
    """Skip the test if this command mounts, and the machine does not allow that."""
    match [str(word) for word in arguments]:
        case ["mount", *words] if "--help" not in words:
            require("fuse")
        case ["up", *words] if sum(map(os.path.isabs, words)) > 1:  # the second path is a mountpoint
            require("fuse")


def keelfs(
    *arguments: object,
    check: bool = True,
    env: Mapping[str, str] | None = None,
    network: str = "",
    stdin: str = "",
) -> subprocess.CompletedProcess[str]:
    """Run the `keelfs` command as a user would. `network` is the path of a network namespace, and `stdin` is standard input."""
    _require_fuse_for(arguments)
    process = zygote().run([str(word) for word in arguments], os.environ if env is None else env, network, stdin)
    assert not check or process.returncode == 0, f"{arguments}: exit {process.returncode}\n{process.stdout}{process.stderr}"
    return process


class Process(Program):
    """One long-running `keelfs` command, ready when `start` returns. Without a prefix it is forked, which is faster."""

    network = ""  # the file of the network namespace that it runs in, if not in the test's
    patch = ""  # a module whose patch() changes the forked program before it runs

    def start(self) -> None:
        _require_fuse_for(self.arguments)
        super().start()

    def _launch(self, arguments: Sequence[str], log: int, ready: int) -> Any:
        if self.prefix:
            return super()._launch(arguments, log, ready)
        with open(os.devnull, "rb") as devnull:
            return zygote().start(
                arguments,
                self.env,
                self.network,
                (devnull.fileno(), log, log),
                ready,
                patch=self.patch,
                pid_namespace=self.pid_namespace,
            )

    def stop(self) -> int:
        """Stop the process and return its exit code. Fails the test if it has to be killed."""
        was_running = self.runs
        code = super().stop()
        assert not was_running or code != -signal.SIGKILL, f"{self} did not stop\n{self.log.read_text()[-2000:]}"
        return code


async def connect(url: str, name: str = "test") -> MetaClient:
    """A client of a cluster that this user may reach."""
    parsed = VolumeUrl.parse(url)
    return await MetaClient.connect(parsed, name, access=settings().access(parsed.addresses))


def reach_through(port: int) -> None:
    """Make commands use this user's certificate for a local port that forwards to one of the user's servers."""
    own_certificates.remember([f"127.0.0.1:{port}"], own_certificates.own_note())


class Cluster:
    """A cluster of real processes. `nodes` and `mounts` map names to the processes of its servers and mounts."""

    def __init__(
        self,
        home: Path,
        count: int = 1,
        options: Iterable[object] = (),
        *,
        store: str = "",
        env: Mapping[str, str] | None = None,
        plan: LocalPlan | None = None,
        learners: int = 0,
        groups: int = 1,
    ) -> None:
        """Prepare the cluster without starting it.

        - `options` are passed to each server.
        - `store` is the volume's object store; by default, a directory in `home`.
        - `env` has variables that mounts need, such as the store's credentials.
        - `plan` gives the nodes' addresses, if they are not all on this machine's loopback.
        - The last `learners` nodes do not vote.
        - `groups` is the number of Raft groups. If there are several, ports are reserved for one more.
        """
        home.chmod(0o755)  # other users walk through it in the permission tests
        self.home = home
        self.learners = learners
        self.groups = groups
        groups_max = groups + (groups > 1)
        self.store = store or f"file://{home}/objects"
        self.founded = count > 1 or plan is not None
        self.plan = plan or (
            (local_plan.load(home) or local_plan.make_cluster(home, count, groups_max))
            if self.founded
            else _one_server(home, groups_max)
        )
        self.env = {**os.environ, **(self.plan.client_env if self.founded else {}), **(env or {})}
        # Sessions should expire soon. With several nodes they get more time, because recovering from a killed node can be slow
        # on a busy machine.
        self.options = ("--session-ttl", "20s" if self.founded else "10s", "--delete-delay", "0s", *options)
        self.nodes = {node.name: self.process(node) for node in self.plan.nodes}
        self.mounts: dict[str, Process] = {}
        self.seeing_mounts: set[str] = set()  # those that must identify their programs, whatever the seed
        self._claim = ""  # see `confine`
        self.client_network = ""  # the file of the network namespace of mounts and commands, if not the test's
        self.mount_prefix: tuple[str, ...] = ()  # applies to mounts started from now on; see jepsen/programs.py
        self.mount_patch = ""  # applies to mounts started from now on; see Process

    def process(self, node: LocalNode) -> Process:
        """Return an unstarted process for this node."""
        listen_options = () if self.founded else ("--listen", node.listen)
        return Process(["server", "--data", self.plan.data(node), *listen_options, *self.options], self.plan.log(node))

    @property
    def server(self) -> Process:
        """The server of a single-node cluster."""
        [server] = self.nodes.values()
        return server

    @property
    def address(self) -> str:
        return self.plan.authority

    @property
    def url(self) -> str:
        return self.url_of(VOLUME) + self._claim

    def url_of(self, volume: str) -> str:
        return f"keel://{self.address}/{volume}"

    def data(self, name: str = "n1") -> Path:
        return self.plan.directory / name

    # -- start and stop --------------------------------------------------------------------------------------------------------

    def start(self, *format_options: object) -> None:
        """Start the servers, and create the volume."""
        if self.founded:
            self.found()
        else:
            self.server.start()
        if self.groups > 1:
            with self.admin() as client:
                add_groups(client, self.groups)
        self.keelfs("format", self.url, "--store", self.store, "--trash-days", 0, *format_options)

    def separate_machines(self) -> None:
        """Make each node claim to be on a machine of its own, which has the node's name. Call this before `start`."""
        for name, process in self.nodes.items():
            process.env["KEELFS_MACHINE"] = name

    def confine(self) -> None:
        """Make `url` a subdirectory of the volume, for which mounts that are like a pod's have a token."""

        async def mkdir() -> None:
            meta = await connect(self.url)
            await meta.change(pb.Request(mkdir=pb.MkDir(parent=meta.root, name=b"claim", mode=0o755)))
            await meta.close()

        asyncio.run(mkdir())
        self._claim = "/claim"
        self.keelfs("token", "create", self.url, "--ttl=1d", "--out", self.home / "claim.token")

    def start_mounted(self, *mount_options: object) -> Path:
        """Start the servers, create the volume, and mount it at `mountpoint`."""
        require("fuse")  # skip early, before any server starts
        self.start()
        return self.mount("mnt", *mount_options)

    def mirror(self, name: str, *options: object) -> Cluster:
        """Create a single-server mirror of this cluster in home/NAME. Call its `server.start()` to run it."""
        home = self.home / name
        home.mkdir()
        mirror = Cluster(home, groups=self.groups)
        words = ["--data", mirror.data(), "--name", "n1", "--listen", mirror.address]
        keelfs("mirror", "create", "--source", self.address, *words, *options)
        return mirror

    def found(self) -> None:
        """Create the certificates and data directories of a new cluster, and start its nodes."""
        make_certificates(self.plan.certs, self.plan.nodes)
        self.remember_certificates()
        found_cluster(self.plan, self.nodes, self.connect, self.learners)

    def remember_certificates(self) -> None:
        """Let this user's commands reach the nodes as their administrator."""
        files = self.plan.client_tls
        note = own_certificates.Note(str(files.ca), str(files.cert), str(files.key))
        own_certificates.remember([address for node in self.plan.nodes for address in (node.listen, node.admin)], note)

    def start_nodes(self, names: Iterable[str] = ()) -> None:
        """Start the named nodes concurrently; by default, all nodes."""
        start_all([self.nodes[name] for name in names or self.nodes])

    def stop(self) -> None:
        """Stop all servers gracefully."""
        for signal_number in (signal.SIGCONT, signal.SIGTERM):
            for node in self.nodes.values():
                node.send_signal(signal_number)
        for node in self.nodes.values():
            node.stop()
        processes.stop_holders(
            group_directory.lock(directory)
            for node in self.plan.nodes
            for directory in local_plan.group_servers(self.plan.data(node))
        )

    def group_pid(self, name: str, group: int) -> int | None:
        """The process of a Raft group on a node, if it runs."""
        return processes.holder(group_directory.lock(group_directory.path(self.data(name), group)))

    def freeze(self, name: str) -> None:
        self.nodes[name].send_signal(signal.SIGSTOP)

    def thaw(self, name: str) -> None:
        self.nodes[name].send_signal(signal.SIGCONT)

    def kill(self, *names: str) -> None:
        """Send SIGKILL to all named nodes at once, and wait for them to exit."""
        for name in names:
            self.nodes[name].send_signal(signal.SIGKILL)
        for name in names:
            self.nodes[name].wait()

    def lose(self) -> None:
        """Kill all mounts and servers, and delete the servers' disks and the mounts' caches."""
        groups = [(name, group) for name in self.nodes for group in range(1, self.groups + 1)]
        pids = [self.group_pid(name, group) for name, group in groups if group > 1]
        self.kill(*self.nodes)
        for pid in filter(None, pids):
            os.kill(pid, signal.SIGKILL)
        for name in list(self.mounts):
            self.kill_mount(name)
            shutil.rmtree(self.home / f"{name}.cache", ignore_errors=True)
        wait_for(lambda: not any(self.group_pid(*name_and_group) for name_and_group in groups), "the servers' end")
        for name in self.nodes:
            shutil.rmtree(self.data(name))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        for name in list(self.mounts):
            subprocess.run(["umount", "-l", self.home / name], check=False, capture_output=True)
            self.mounts.pop(name).stop()
        self.stop()

    # -- mounts ----------------------------------------------------------------------------------------------------------------

    @property
    def mountpoint(self) -> Path:
        """The path at which `start_mounted` mounts the volume."""
        return self.home / "mnt"

    def mount(self, name: str, *options: object, url: str = "", traits: Trait | None = None, machine: str = "") -> Path:
        """Start a mount at home/NAME, and return its path.

        `url` selects another volume, or another route to this one. By default, the seed chooses the `traits`.
        `machine` names the machine that it claims to be on; see `separate_machines`.
        """
        path = self.home / name
        path.mkdir(exist_ok=True)
        words = ["mount", url or self.url, path, "--cache-dir", f"{path}.cache", *options]
        process = Process(words, self.home / f"{name}.log", env=self.env)
        process.network = self.client_network
        if machine:
            process.env["KEELFS_MACHINE"] = machine
        process.prefix, process.patch = self.mount_prefix, self.mount_patch
        self._give_traits(process, name, self._usual_traits(name, url, process.arguments) if traits is None else traits)
        process.start()
        self.mounts[name] = process
        return path

    def _usual_traits(self, name: str, url: str, arguments: Sequence[str]) -> Trait:
        """Return the traits that the seed gives a mount, without those that contradict its options."""
        if self.mount_prefix and mortal.__file__ not in self.mount_prefix:
            return Trait.NONE  # the test has made the mount's surroundings itself
        traits, line = CHOICE.traits_of(name), " ".join(arguments[5:])
        if url or not self._claim or "--token" in line or "--tls" in line:
            traits &= ~Trait.TOKEN
        if any(option in line for option in ("--passthrough", "--direct-reads", "idmap", "pyfuse3")):
            traits &= ~Trait.OLD_INIT
        if "idmap" in line or name in self.seeing_mounts:
            traits &= ~Trait.UNSEEN
        return traits

    def _give_traits(self, process: Process, name: str, traits: Trait) -> None:
        require("fuse")
        CHOICE.counts["real mounts"] += 1
        if Trait.UNSEEN in traits:
            CHOICE.counts["in another PID namespace"] += 1
            process.pid_namespace = pods.pid_namespace()
        if Trait.TOKEN in traits:
            CHOICE.counts["with a token"] += 1
            process.arguments += ["--token-file", str(self.home / "claim.token")]
        if Trait.OLD_INIT in traits:
            CHOICE.counts["with an older INIT"] += 1
            process.env.setdefault(pods.OFFER_VARIABLE, CHOICE.offer_for(name))
            process.env[INHERITED_PATCH] = f"{process.env.get(INHERITED_PATCH, '')} {pods.__name__}"

    def unmount(self, name: str, exit_code: int = 0) -> None:
        """Unmount cleanly, and wait for the last upload."""
        process = self.mounts[name]
        umount = keelfs("umount", self.home / name, check=not exit_code)
        del self.mounts[name]
        assert (umount.returncode, process.wait()) == (exit_code, exit_code), self.log(name)[-2000:]

    def kill_mount(self, name: str) -> None:
        """Kill a mount's process, and unmount the dead mountpoint."""
        process = self.mounts.pop(name)
        process.send_signal(signal.SIGKILL)
        # A thread that invalidates pages waits for their locks, and a page that is being read stays locked until this process
        # answers. So the process cannot exit until a forced unmount aborts the connection.
        for flag in ("-f", "-l"):
            subprocess.run(["umount", flag, self.home / name], check=False, capture_output=True)
        process.wait()

    # -- queries ---------------------------------------------------------------------------------------------------------------

    def keelfs(self, *arguments: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run the `keelfs` command with the environment and network that it needs to reach the servers and the store."""
        return keelfs(*arguments, check=check, env=self.env, network=self.client_network)

    def status(self) -> dict[str, Any]:
        """Return the `server` object of `keelfs status --json`."""
        status: dict[str, Any] = json.loads(self.keelfs("status", self.address, "--json").stdout)["server"]
        return status

    def proxy_of(self, mount: str) -> str | None:
        """Return the name of the node that proxies a mount.

        Returns "" if the leader serves the mount directly, and None if the mount is not connected.
        """
        with self.admin(self.leader()) as leader:
            sessions = [
                session
                for session in leader.status().sessions
                if f":{self.home / mount} (" in session.client and session.connected
            ]
        return sessions[0].proxy if sessions else None

    def session_of(self, mount: str) -> int:
        """The number of a mount's session. If the mount holds leases and does not answer, this takes a lease period."""
        with self.admin(self.leader() if self.founded else "") as leader:
            sessions = leader.of_volume(VOLUME).status().sessions
        [number] = [session.session for session in sessions if f":{self.home / mount} (" in session.client]
        return number

    def evict(self, mount: str) -> None:
        """End the session of a mount."""
        self.keelfs("client", "evict", self.url, self.session_of(mount))

    def holder(self, path: Path) -> str | None:
        """The mount that has an exclusive lease on a directory."""
        leaseholder: str | None = json.loads(self.keelfs("file", "info", path, "--json").stdout)["leased_to"]
        return leaseholder

    def objects(self, pattern: str = "*") -> set[Path]:
        """Return the files in a `file://` store, without the backups and the marks, which change by themselves.

        This uses os.walk, because Path.rglob raises if a directory is removed during the scan.
        """
        walk = [listing for listing in os.walk(self.home / "objects") if "_backups" not in Path(listing[0]).parts]
        paths = {Path(folder, name) for folder, _, names in walk for name in fnmatch.filter(names, pattern)}
        return {path for path in paths if not is_mark("/".join(path.parts[-3:]))}

    def log(self, name: str) -> str:
        """Return the log output of a node or mount."""
        return (self.home / f"{name}.log").read_text()

    def place(self, name: str) -> LocalNode:
        return next(node for node in self.plan.nodes if node.name == name)

    def connect(self, addresses: str | Sequence[str]) -> contextlib.AbstractContextManager[AdminClient]:
        """Open an admin client for these addresses."""
        return admin(addresses, timeout_s=20)

    def admin(self, name: str = "") -> contextlib.AbstractContextManager[AdminClient]:
        """Open an admin client for one node or, by default, for the whole cluster."""
        return self.connect(self.place(name).admin if name else self.plan.admin_addresses)

    def view(self) -> ClusterView | None:
        """Return the status of every node, or None if no node answers."""
        try:
            return cluster_view.query_group(self.plan.admin_addresses, self.connect)
        except ClientError:
            return None

    def leader(self) -> str:
        """Wait until there is a leader, and return its name."""
        leaders: list[str] = []

        def has_leader() -> bool:
            view = self.view()
            leaders[:] = [view.leader] if view is not None and view.leader else []
            return bool(leaders)

        wait_for(has_leader, "a leader")
        return leaders[0]

    def healthy(self) -> None:
        """Wait until the cluster is healthy. On a timeout, the error lists the remaining problems."""

        def verdict() -> HealthVerdict | None:
            return None if (view := self.view()) is None else judge(view)

        try:
            wait_for(lambda: (health := verdict()) and not health.faults, "a healthy cluster", 2 * DEADLINE_S)
        except AssertionError as error:
            error.add_note(str(verdict() or "no node answers"))
            raise

    def same_state(self) -> None:
        """Wait until the cluster is healthy, and assert that all nodes have the same state at the same index."""
        self.healthy()
        with self.admin(self.leader()) as leader:
            comparison = state_comparison.compare(leader, DEADLINE_S, self.connect)
        assert comparison.complete, comparison
        assert comparison.equal, comparison


def _one_server(home: Path, groups: int) -> LocalPlan:
    """Return the plan of a standalone server as users start it, without node settings."""
    [port] = free_ports(1, 3 * groups)
    return LocalPlan(home, (LocalNode("n1", f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}", ""),))


@contextlib.contextmanager
def frozen(pid: int | None) -> Iterator[None]:
    assert pid is not None
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def answer(cluster: Cluster, verb: str, *arguments: object) -> dict[str, Any]:
    """Run a `keelfs` command with --json, and return its parsed output."""
    output: dict[str, Any] = json.loads(cluster.keelfs(verb, *arguments, "--json").stdout)
    return output


def authority_in(directory):
    """Copy this user's CA, which other tests share, into a new directory."""
    directory.mkdir()
    for name in ("ca.crt", "ca.key"):
        shutil.copy(own_certificates.authority() / name, directory)
    return directory
