"""Real servers and mounts for tests: one way to start, reach, break and end them.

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
        cluster.same_state()                   # all work, and have the same state

    with Cluster(home, 3, groups=3) as cluster:  # a process for each Raft group on each node; `kill` hits only the first's
        cluster.start()
        cluster.group_pid("n2", 3)               # the others are found by their locks

Everything lies below `home`: the data of a node in home/NAME, what it says in home/NAME.log, file data in home/objects. Leaving
the context unmounts and stops all of it. tests/conftest.py has fixtures for `home`, and for a `cluster` that a module shares.

A server inside the test's own process is in tests/kit/servers/stream_peer.py (`serving`).
"""

from __future__ import annotations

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

from jepsen.founding import add_groups, found_cluster, make_certificates
from jepsen.programs import Program, start_all
from keelfs.admin.node import cluster_view, group_directory, local_plan, processes, state_comparison
from keelfs.admin.node.cluster_view import ClusterView
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.health import HealthVerdict, judge
from keelfs.admin.node.local_plan import LocalNode, LocalPlan
from keelfs.admin.node.problems import Level
from keelfs.admin_client import AdminClient, admin
from keelfs.base.errors import ClientError
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import VolumeUrl
from keelfs.config import own_certificates
from keelfs.config.settings import settings
from tests.kit.needs import require
from tests.kit.real.zygote import zygote
from tests.kit.waiting import DEADLINE_S, wait_for

VOLUME: Final = "test"
#: Of volumes whose test chooses none. KEELFS_TEST_MODE is `leases`, `dirsync` or `sync` (docs/internals/testing.md).
DURABILITY: Final = {"leases": "async", "dirsync": "dirsync", "sync": "sync"}[os.environ.get("KEELFS_TEST_MODE", "leases")]
#: For every program of the tests, also one with an environment of its own.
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
    said: str = "",
) -> subprocess.CompletedProcess[str]:
    """Run the command as a user would. `network`: the file of a network namespace. `said`: on standard input."""
    _require_fuse_for(arguments)
    done = zygote().run([str(word) for word in arguments], os.environ if env is None else env, network, said)
    assert not check or done.returncode == 0, f"{arguments}: exit {done.returncode}\n{done.stdout}{done.stderr}"
    return done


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
        with open(os.devnull, "rb") as nothing:
            return zygote().start(arguments, self.env, self.network, (nothing.fileno(), log, log), ready, patch=self.patch)

    def stop(self) -> int:
        """The test fails when it does not end by itself."""
        ran = self.runs
        code = super().stop()
        assert not ran or code != -signal.SIGKILL, f"{self} did not stop\n{self.log.read_text()[-2000:]}"
        return code


async def connect(url: str, name: str = "test") -> MetaClient:
    """A client of a cluster that this user may reach."""
    parsed = VolumeUrl.parse(url)
    return await MetaClient.connect(parsed, name, access=settings().access(parsed.addresses))


def reach_through(port: int) -> None:
    """A server of this user is also reached at this port of 127.0.0.1: commands are to show the same certificate there."""
    own_certificates.remember([f"127.0.0.1:{port}"], own_certificates.own_note())


class Cluster:
    """`nodes` are the processes of its servers, `mounts` those of its mounts, by their names."""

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
        """`options`: of each server. `store`: of the volume; a directory in `home` without one. `env`: variables that mounts
        need, such as the store's credentials. `plan`: where the nodes are, if not all on this machine's loopback. `learners`:
        so many of the last nodes do not vote. `groups`: Raft groups; the ports of one more are free."""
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
        # Sessions end soon; but among several nodes, one that was killed may take a while on a busy machine.
        self.options = ("--session-ttl", "20s" if self.founded else "10s", "--delete-delay", "0s", *options)
        self.nodes = {node.name: self.process(node) for node in self.plan.nodes}
        self.mounts: dict[str, Process] = {}
        self.client_network = ""  # the file of the network namespace of mounts and commands, if not the test's
        self.mount_prefix: tuple[str, ...] = ()  # of the mounts that are started from now on; see jepsen/programs.py
        self.mount_patch = ""  # the same; see Process

    def process(self, node: LocalNode) -> Process:
        """That will run this node."""
        where = () if self.founded else ("--listen", node.listen)
        return Process(["server", "--data", self.plan.data(node), *where, *self.options], self.plan.log(node))

    @property
    def server(self) -> Process:
        """The only one."""
        [server] = self.nodes.values()
        return server

    @property
    def address(self) -> str:
        return self.plan.authority

    @property
    def url(self) -> str:
        return self.url_of(VOLUME)

    def url_of(self, volume: str) -> str:
        return f"keel://{self.address}/{volume}"

    def data(self, name: str = "n1") -> Path:
        return self.plan.directory / name

    # -- begin and end ---------------------------------------------------------------------------------------------------------

    def start(self, *format_options: object) -> None:
        """The servers, and the volume."""
        if self.founded:
            self.found()
        else:
            self.server.start()
        if self.groups > 1:
            with self.admin() as client:
                add_groups(client, self.groups)
        self.keelfs("format", self.url, "--store", self.store, "--trash-days", 0, *format_options)

    def start_mounted(self, *mount_options: object) -> Path:
        """And one mount, at `mountpoint`."""
        require("fuse")  # before the servers start in vain
        self.start()
        return self.mount("mnt", *mount_options)

    def mirror(self, name: str, *options: object) -> Cluster:
        """One server that follows this cluster, with its data in home/NAME. `server.start()` runs it."""
        home = self.home / name
        home.mkdir()
        made = Cluster(home, groups=self.groups)
        words = ["--data", made.data(), "--name", "n1", "--listen", made.address]
        keelfs("mirror", "create", "--source", self.address, *words, *options)
        return made

    def found(self) -> None:
        """Certificates and data of a cluster, whose nodes run on return."""
        make_certificates(self.plan.certs, self.plan.nodes)
        self.remember_certificates()
        found_cluster(self.plan, self.nodes, self.connect, self.learners)

    def remember_certificates(self) -> None:
        """Let this user's commands reach the nodes as their administrator."""
        files = self.plan.client_tls
        note = own_certificates.Note(str(files.ca), str(files.cert), str(files.key))
        own_certificates.remember([address for node in self.plan.nodes for address in (node.listen, node.admin)], note)

    def start_nodes(self, names: Iterable[str] = ()) -> None:
        """All, or these, at once."""
        start_all([self.nodes[name] for name in names or self.nodes])

    def stop(self) -> None:
        """All servers, politely."""
        for number in (signal.SIGCONT, signal.SIGTERM):
            for node in self.nodes.values():
                node.tell(number)
        for node in self.nodes.values():
            node.stop()
        processes.end(
            group_directory.lock(place) for node in self.plan.nodes for place in local_plan.group_servers(self.plan.data(node))
        )

    def group_pid(self, name: str, group: int) -> int | None:
        """The process of a Raft group on a node, if it runs."""
        return processes.holder(group_directory.lock(group_directory.path(self.data(name), group)))

    def freeze(self, name: str) -> None:
        self.nodes[name].tell(signal.SIGSTOP)

    def thaw(self, name: str) -> None:
        self.nodes[name].tell(signal.SIGCONT)

    def kill(self, *names: str) -> None:
        """SIGKILL, all at the same moment."""
        for name in names:
            self.nodes[name].tell(signal.SIGKILL)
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
        wait_for(lambda: not any(self.group_pid(*one) for one in groups), "the servers' end")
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
        """Of the mount that `start_mounted` makes."""
        return self.home / "mnt"

    def mount(self, name: str, *options: object, url: str = "") -> Path:
        """One more mount, on home/NAME; the path. `url`: of another volume, or another way to this one."""
        path = self.home / name
        path.mkdir(exist_ok=True)
        words = ["mount", url or self.url, path, "--cache-dir", f"{path}.cache", *options]
        process = Process(words, self.home / f"{name}.log", env=self.env)
        process.network = self.client_network
        process.prefix, process.patch = self.mount_prefix, self.mount_patch
        process.start()
        self.mounts[name] = process
        return path

    def unmount(self, name: str, exit_code: int = 0) -> None:
        """Cleanly, waiting for the last upload."""
        process = self.mounts[name]
        done = keelfs("umount", self.home / name, check=not exit_code)
        del self.mounts[name]
        assert (done.returncode, process.wait()) == (exit_code, exit_code), self.log(name)[-2000:]

    def kill_mount(self, name: str) -> None:
        """The client crashes; the dead mountpoint is taken away."""
        process = self.mounts.pop(name)
        process.tell(signal.SIGKILL)
        # A thread that is telling the kernel to drop pages waits for their locks, and a page that is being read waits for this
        # process: it cannot die before the connection is aborted, which a forced unmount does.
        for how in ("-f", "-l"):
            subprocess.run(["umount", how, self.home / name], check=False, capture_output=True)
        process.wait()

    # -- questions -------------------------------------------------------------------------------------------------------------

    def keelfs(self, *arguments: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        """The command, with what it needs to reach the servers and the store."""
        return keelfs(*arguments, check=check, env=self.env, network=self.client_network)

    def status(self) -> dict[str, Any]:
        """What `keelfs status --json` says."""
        found: dict[str, Any] = json.loads(self.keelfs("status", self.address, "--json").stdout)["server"]
        return found

    def proxy_of(self, mount: str) -> str | None:
        """The node that serves a mount for the leader; empty if the leader does; None if the leader has no stream of it."""
        with self.admin(self.leader()) as leader:
            own = [one for one in leader.status().sessions if f":{self.home / mount} (" in one.client and one.connected]
        return own[0].proxy if own else None

    def holder(self, path: Path) -> str | None:
        """The mount that has an exclusive lease on a directory."""
        found: str | None = json.loads(self.keelfs("file", "info", path, "--json").stdout)["leased_to"]
        return found

    def objects(self, pattern: str = "*") -> set[Path]:
        """The files in a `file://` store, without the backups. By os.walk: directories go while it looks, for which Path.rglob
        raises."""
        walk = [one for one in os.walk(self.home / "objects") if "_backups" not in Path(one[0]).parts]
        return {Path(folder, name) for folder, _, names in walk for name in fnmatch.filter(names, pattern)}

    def log(self, name: str) -> str:
        """What a node or mount has said."""
        return (self.home / f"{name}.log").read_text()

    def place(self, name: str) -> LocalNode:
        return next(node for node in self.plan.nodes if node.name == name)

    def connect(self, addresses: str | Sequence[str]) -> contextlib.AbstractContextManager[AdminClient]:
        """Administration, at these addresses."""
        return admin(addresses, timeout_s=20)

    def admin(self, name: str = "") -> contextlib.AbstractContextManager[AdminClient]:
        """Administration of one node, or of the cluster."""
        return self.connect(self.place(name).admin if name else self.plan.admin_addresses)

    def view(self) -> ClusterView | None:
        """What every node says; None while none answers."""
        try:
            return cluster_view.look(self.plan.admin_addresses, self.connect)
        except ClientError:
            return None

    def leader(self) -> str:
        """By asking until one leads."""
        found: list[str] = []

        def look() -> bool:
            view = self.view()
            found[:] = [view.leader] if view is not None and view.leader else []
            return bool(found)

        wait_for(look, "a leader")
        return found[0]

    def healthy(self) -> None:
        """Wait until the cluster has no problem. A failure names those that it still has."""

        def verdict() -> HealthVerdict | None:
            return None if (view := self.view()) is None else judge(view)

        try:
            wait_for(lambda: (found := verdict()) and found.level is Level.OK, "a healthy cluster", 2 * DEADLINE_S)
        except AssertionError as error:
            error.add_note(str(verdict() or "no node answers"))
            raise

    def same_state(self) -> None:
        """All nodes work, and have the same state at one index."""
        self.healthy()
        with self.admin(self.leader()) as leader:
            found = state_comparison.compare(leader, DEADLINE_S, self.connect)
        assert found.complete, found
        assert found.equal, found


def _one_server(home: Path, groups: int) -> LocalPlan:
    """As users start it, without a node's settings."""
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
    found: dict[str, Any] = json.loads(cluster.keelfs(verb, *arguments, "--json").stdout)
    return found


def authority_in(directory):
    """A copy of this user's CA, which other tests share."""
    directory.mkdir()
    for name in ("ca.crt", "ca.key"):
        shutil.copy(own_certificates.authority() / name, directory)
    return directory
