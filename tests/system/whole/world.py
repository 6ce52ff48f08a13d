"""The real system: three nodes with two Raft groups, two volumes, a mirror with its own store, and the mounts."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import re
import shutil
import signal
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from jepsen import pods
from jepsen.founding import start_and_join
from keelfs.admin.node import cluster_view, groups, local_plan
from keelfs.admin.node.cluster_view import ClusterView
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.health import judge
from keelfs.admin.node.local_plan import LocalNode, LocalPlan
from keelfs.base.errors import ClientError
from keelfs.metaserver.groups.addresses import shifted
from keelfs.rpc.changes import Changes
from keelfs.tls.certificates import make_node
from tests.kit.needs import require
from tests.kit.real import few_watches, suspensions
from tests.kit.real.cluster import SUITE_SETTINGS, VOLUME, Cluster, keelfs
from tests.kit.real.held_mounts import Held
from tests.kit.real.timeline_writers import replaced_writers
from tests.kit.real.zygote import INHERITED_PATCH
from tests.kit.stores.class_server import bucket_with_classes
from tests.kit.waiting import wait_for
from tests.system.whole import defects, trimming
from tests.system.whole.clocks import ServerClocks
from tests.system.whole.listed_backups import ListedBackups
from tests.system.whole.model import AREAS, VOLUMES, Model, OpenFile, Place, volume_of
from tests.system.whole.readers import Reader
from tests.system.whole.submounts import Submounts
from tests.system.whole.tree import GUARDED, JUNCTION
from tests.system.whole.twin import Twin

#: The mounts on which programs work: one with takeover, and one without.
HELD, PLAIN = MOUNTS = ("held", "plain")
#: The mount at the mirror.
FAR: Final = "far"
GROUPS: Final = (1, 2)
#: The timeout for recovering from a fault, long enough for a busy machine.
RECOVERY_S: Final = 180.0

_RIGHT_TO_CACHE: Final = re.compile(r"has (lost|regained) the right to cache.* process=(\d+) root=(\d+)")
_ERROR_LINE: Final = re.compile(r".*(Traceback|set aside |quarantin).*")
_MNT_FORCE: Final = 1
#: Longer than any pause, but still short, because a new leader removes nothing until the session of a killed mount has expired.
_SESSION_TTL: Final = ("--session-ttl", "30s")
#: Longer than all the time that a run skips.
TRASH_DAYS: Final = 30
_TRASH: Final = ("--trash-days", TRASH_DAYS)


class World:
    """The cluster, the mirror, the mounts and the model, all below `home`.

    Either all volumes are encrypted or none is, because they share their mounts. With `has_bucket`, the second volume stores
    its data in a bucket with storage classes.
    """

    def __init__(
        self, home: Path, *, is_encrypted: bool, has_bucket: bool, has_few_watches: bool = False, defect: str = ""
    ) -> None:
        require("fuse")
        self.home = home
        self._stack = contextlib.ExitStack()
        self._bucket = self._stack.enter_context(bucket_with_classes(home)) if has_bucket else ""
        self.key_file = home / "keys" if is_encrypted else None
        env = SUITE_SETTINGS | ({"KEELFS_KEY_FILE": str(self.key_file)} if is_encrypted else {})
        self.cluster = Cluster(home, 3, _SESSION_TTL, env=env, groups=len(GROUPS))
        self.mirror = _mirror_at(home / "mirror")
        self.model = Model(home / "model", home / "model-trash", dict(zip(VOLUMES, GROUPS, strict=True)))
        self.twin = Twin(home / "twin")
        self.held = Held(self.cluster, HELD)
        self.submounts: dict[str, Submounts] = {}
        self.readers: list[Reader] = []
        self._stack.callback(self.model.ages.close)
        self.clocks = ServerClocks(home / "clocks")
        self.cluster.env.update(self.clocks.command_env)
        for server in (*self.cluster.nodes.values(), self.mirror.server):
            server.env.update(self.clocks.env)
            server.env[INHERITED_PATCH] += f" {trimming.__name__}"
            if has_few_watches:
                server.env[INHERITED_PATCH] += f" {few_watches.__name__}"
        suspensions.prepare(self.cluster)
        if defect:
            defects.plant(defect, self.cluster, self.mirror)

    @functools.cached_property
    def listed(self) -> ListedBackups:
        return self._stack.enter_context(
            contextlib.closing(ListedBackups(self.home / "objects", self._bucket, self.home / "replays", self.model))
        )

    def forget_backups(self) -> None:
        """Forget all backups when the cluster switches to a new archive, so that `listed` opens that archive."""
        self.model.backups.clear()
        if (listed := self.__dict__.pop("listed", None)) is not None:
            listed.close()

    def start(self) -> None:
        if self.key_file:
            keelfs("volume", "key", "create", self.key_file)
        self._start_volumes()
        self._start_readers()
        shutil.copytree(self.cluster.plan.certs, self.mirror.plan.certs)
        make_node(self.mirror.plan.certs, self.mirror.plan.nodes[0].name, ["127.0.0.1"])
        self._start_mirror()
        for directory in (self.model.trash, self.model.top / JUNCTION, self.home / "bound"):
            directory.mkdir(parents=True)
        for mount in MOUNTS:
            self.mount(mount)
        for top in (self.model.top, self.home / HELD):
            for place in (*VOLUMES.values(), *AREAS):
                (top / place).mkdir(exist_ok=True)
                (top / place).chmod(0o777)
            for area in AREAS[::2]:
                pods.share(top / area)
                (top / area).chmod(0o2777)
        for top in (self.twin.top, self.home / HELD / GUARDED):
            top.mkdir(parents=True)
            top.chmod(0o777)
        self.cluster.keelfs("policy", "set", self.home / HELD / GUARDED, "exempt", "--yes")
        self.cluster.mount(FAR, url=self.mirror.url)

    def _start_volumes(self) -> None:
        cluster, second = self.cluster, volume_of(Place(JUNCTION))
        cluster.start("--group", self.model.groups[VOLUME], *_TRASH, "--block-size", "256KiB")
        options = ("--group", self.model.groups[second], "--block-size", "64KiB", "--compression", "lz4", *_TRASH)
        cluster.keelfs("format", cluster.url_of(second), "--store", self._bucket or cluster.store, *options)
        cluster.keelfs("volume", "attach", second, f"{cluster.url}/{JUNCTION}")

    def _start_readers(self) -> None:
        """Create a reader for each volume and one for a directory, while the volumes are empty."""
        for place in (*VOLUMES.values(), AREAS[0]):
            with self.cluster.admin() as client, Changes(client, volume=volume_of(place)) as changes:
                self.readers.append(Reader(place, changes.start(), self.cluster.plan.client_tls))

    def _start_mirror(self) -> None:
        mirror, plan = self.mirror, self.mirror.plan
        [node] = plan.nodes
        options = ("--data", plan.data(node), "--name", node.name, "--listen", node.listen, "--certs", plan.certs)
        shutil.rmtree(mirror.home / "objects", ignore_errors=True)
        self.cluster.keelfs("mirror", "create", "--source", self.cluster.address, "--store", mirror.store, *options)
        mirror.server.start()
        mirror.remember_certificates()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        with self._stack, self.mirror, self.cluster:
            self.abort_mounts()
            for reader in self.readers:
                reader.close()
            for submounts in self.submounts.values():
                submounts.close()
            for file in self.model.open_files:
                file.close_in_model()
                with contextlib.suppress(OSError):  # its mount is aborted
                    os.close(file.real)
            if not self.cluster.mounts:
                self.mirror.stop()  # the nodes would wait for its streams to end

    # -- mounts ----------------------------------------------------------------------------------------------------------------

    def mount(self, name: str) -> None:
        """Start one of MOUNTS, with its submounts.

        It joins a cache group, because a mount otherwise does not cache a `file://` store on its disk.
        """
        top = self.cluster.mount(name, "--cache-group", "system", *(("--state-dir", self.held.state) if name == HELD else ()))
        self.submounts[name] = Submounts(top, [top / area for area in AREAS], self.home / "bound")

    @contextlib.contextmanager
    def fresh_mount(self, url: str = "") -> Iterator[Path]:
        """Provide a temporary mount that has nothing cached, and so reads all data from the store."""
        yield self.cluster.mount("fresh", url=url)
        self.cluster.unmount("fresh")

    def unmount(self) -> None:
        """Unmount all mounts cleanly, which fails if a mount has lost changes."""
        self.close_files(self.model.open_files)
        while self.submounts:
            self.submounts.popitem()[1].close()
        for name in list(self.cluster.mounts):
            self.cluster.unmount(name)

    def abort_mounts(self) -> None:
        """Abort all system calls that wait for a mount."""
        for name in self.cluster.mounts:
            ctypes.CDLL(None).umount2(bytes(self.home / name), _MNT_FORCE)

    def publish(self, mounts: Iterable[str]) -> None:
        """Make what was written through the open files of these mounts visible everywhere."""
        for mount in mounts:
            for file in self.model.open_on(mount):
                if file.is_dirty:
                    os.fsync(file.real)
                    file.is_dirty = False

    def sync(self, mounts: Iterable[str]) -> None:
        """Make all changes of these mounts durable."""
        for mount in mounts:
            self.publish([mount])
            fd = os.open(self.home / mount, os.O_RDONLY)
            try:
                os.fsync(fd)
            finally:
                os.close(fd)

    def close_files(self, files: Iterable[OpenFile]) -> None:
        for file in list(files):
            self.model.open_files.remove(file)
            file.close_in_model()
            os.close(file.real)

    # -- servers ---------------------------------------------------------------------------------------------------------------

    def url(self, place: Place) -> str:
        volume = volume_of(place)
        return self.cluster.url_of(str(volume / place.relative_to(VOLUMES[volume])))

    def leaders(self) -> dict[int, str]:
        """Wait until all servers are healthy, and return the leader of each Raft group."""
        has_jumped = any(era.wrong_ns for era in self.model.ages.eras)

        def healthy() -> tuple[ClusterView, ...]:
            with contextlib.suppress(ClientError):
                views = cluster_view.query_all_groups(self.cluster.plan.admin_addresses, self.cluster.connect).groups
                if len(views) == len(GROUPS) and all(_is_healthy(view, has_jumped) for view in views):
                    return views
            return ()

        return {view.group: view.leader for view in wait_for(healthy, "all servers to work", RECOVERY_S, every_s=0.2)}

    def await_archive(self) -> None:
        """Wait until the backups have all changes. This only polls, so the leaders upload at their own pace."""

        def has_all() -> bool:
            with contextlib.suppress(ClientError):
                views = cluster_view.query_all_groups(self.cluster.plan.admin_addresses, self.cluster.connect).groups
                leaders = [shifted(self.cluster.place(view.leader).admin, 1, view.group) for view in views if view.leader]
                return len(leaders) == len(GROUPS) and not any(map(lag_ms, leaders))
            return False

        def lag_ms(address: str) -> int:
            with self.cluster.connect(address) as leader:
                return leader.status(brief=True).backup.lag_ms

        wait_for(has_all, "the backups to have all changes", RECOVERY_S, every_s=0.2)

    def lose_servers(self, but: str = "") -> None:
        """Kill all servers and delete their disks, except the disk of the node `but`.

        The mounts and the mirror are stopped too, because they cannot follow a restored cluster. The mounts keep their disk
        caches.
        """
        cluster = self.cluster
        self.close_files(self.model.open_files)
        while self.submounts:
            self.submounts.popitem()[1].close()
        if cluster.mounts:
            self.held.end()
            cluster.unmount(FAR)
            cluster.kill_mount(PLAIN)  # its sessions are part of the backups
        for servers in (cluster, self.mirror):
            servers.kill(*servers.nodes)
            for data in (servers.data(name) for name in servers.nodes if name != but):
                wait_for(lambda data=data: not _kill_groups(data), "the servers to die")
                shutil.rmtree(data, ignore_errors=True)

    def rebuild(self, first: str, *, takes_ownership: bool = False) -> None:
        """Rebuild the cluster after `lose_servers`.

        Start the node `first`, which has the data, add the other nodes, and recreate the mirror and the mounts.
        """
        cluster = self.cluster
        self.model.ages.record_event("a disaster", *VOLUMES)
        self.model.has_future_log = False
        nodes = sorted(cluster.plan.nodes, key=lambda node: node.name != first)
        with replaced_writers(self.listed.archive, GROUPS, RECOVERY_S):
            start_and_join(replace(cluster.plan, nodes=tuple(nodes)), cluster.nodes, cluster.connect)
            with cluster.admin() as client:
                groups.await_nodes(client, RECOVERY_S, lambda text: None)
                for group in client.each_group().values():
                    for lost_mirror in group.mirrors():
                        group.forget_mirror(lost_mirror.cluster)
            for volume in VOLUMES if takes_ownership else ():
                cluster.keelfs("volume", "claim", cluster.url_of(volume))
        self._start_mirror()
        for mount in MOUNTS:
            self.mount(mount)
        cluster.mount(FAR, url=self.mirror.url)
        self.leaders()
        self.await_archive()

    def server_pid(self, node: str, group: int) -> int:
        return self.cluster.nodes[node].pid if group == 1 else wait_for(lambda: self.cluster.group_pid(node, group))

    def may_cache(self, mount: str) -> bool:
        """Return whether the mount's current process has the right to cache on all volumes.

        While it lacks that right, changes do not wait for it to acknowledge their invalidations.
        """
        log = (self.home / f"{mount}.log").read_text(errors="replace")
        last = {(process, root): event for event, process, root in _RIGHT_TO_CACHE.findall(log)}
        return not any(event == "lost" and Path(f"/proc/{process}").exists() for (process, _), event in last.items())

    def logged_errors(self) -> list[str]:
        """Return the log lines that indicate a bug, or data that did not reach its file."""
        logs = [*self.home.glob("*.log"), *self.mirror.home.glob("*.log")]
        return [f"{log}: {line[0]}" for log in logs for line in _ERROR_LINE.finditer(log.read_text(errors="replace"))]


def _is_healthy(view: ClusterView, has_jumped: bool) -> bool:
    """Whether a Raft group has no problem, except that a jump of the clocks has made its rehearsal overdue."""
    return all(has_jumped and problem.text.startswith("no restore was rehearsed for") for problem in judge(view).problems)


def _kill_groups(data: Path) -> bool:
    """Kill the servers of a node's further Raft groups. Returns whether there were any."""
    pids = local_plan.group_servers(data).values()
    for pid in filter(None, pids):  # an exiting one is INVISIBLE, and kill(2) takes that for our own process group
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return bool(pids)


def _mirror_at(home: Path) -> Cluster:
    home.mkdir()
    [port] = free_ports(1, 3 * len(GROUPS))
    node = LocalNode("m1", *(f"127.0.0.1:{port + offset}" for offset in range(3)))
    return Cluster(home, options=_SESSION_TTL, plan=LocalPlan(home, (node,)), groups=len(GROUPS))
