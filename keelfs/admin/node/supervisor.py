"""Runs a single server or a whole cluster, and a mount, as child processes: `keelfs up` and `keelfs demo`.

Starting is idempotent: it keeps what an interrupted start has done, and does the rest. Rules:
- A server that exits is reported. It is restarted only on request, so that users can observe the loss of a node; and with
  backoff, so that a server that cannot start does not fill the disk with its errors.
- A single server ends with its mount. A cluster continues.
- When this process ends, it stops the mount first, then all servers together. stopping.py ends what SIGKILL leaves behind.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import subprocess
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, Self

from keelfs.admin.node import group_directory, groups, joining, local_plan
from keelfs.admin.node.local_plan import VOLUME, LocalNode, LocalPlan
from keelfs.admin.node.node_directory import found, is_node
from keelfs.admin.node.processes import end, interrupt, stop_child
from keelfs.admin.volume.formatting import TRASH_DAYS, find_volume, set_up_volume
from keelfs.admin_client import AdminClient, admin
from keelfs.base.background import spawn
from keelfs.base.console import command
from keelfs.base.directory_syncs import make_directory
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.pidfd import pidfd_open
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.client.volume_url import Address
from keelfs.config import own_certificates
from keelfs.core.numbers import GROUPS_MAX
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos.referral import PORTS

LEADER_S: Final = 30.0
JOIN_S: Final = 60.0
_POLL_S: Final = 0.1
_LOOK_S: Final = 1.0
_RESTART: Final = RetryPolicy(1.0, 30.0)
_SETTLED_S: Final = 60.0  # a node that has run for this long restarts after the shortest delay


class Supervisor:
    """Owns the children; leaving the context stops them. `remarks`: what the start has told that the user must not miss."""

    def __init__(
        self,
        plan: LocalPlan,
        mountpoint: Path | None,
        tell: Callable[[str], None],
        *,
        restart: bool = False,
        metrics: Address | None = None,
        server_options: Iterable[str] = (),
        raft_groups: int = 1,
    ) -> None:
        """`metrics`: where the first node serves them. The others use the next ports. `raft_groups`: at least so many."""
        self._raft_groups = raft_groups
        self._metrics = metrics
        self._server_options = list(server_options)
        self.plan = plan
        self.mountpoint = mountpoint
        self._tell = tell
        self.remarks: list[str] = []
        self._restart = restart
        self._owns = False  # True once this process has started the servers
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}
        self._mount: subprocess.Popen[bytes] | None = None
        self._started_at: dict[str, float] = {}
        self._backoffs: dict[str, Backoff] = {}
        self._due_at: dict[str, float] = {}

    # --- starting

    def start(self, store: str = "", **settings: str) -> None:
        """Start the servers, create the volume if it is missing, and mount it. Raises ClientError.

        `store`: the object store of a new volume; empty = in the directory. `settings`: of the volume, also of an existing one.
        """
        self.start_servers()
        with self.admin() as client:
            if self._has_groups():
                groups.add_up_to(client, self._raft_groups)
                try:
                    groups.await_nodes(client, JOIN_S, self._tell)
                except ClientError as error:  # the volumes of the other groups work
                    self._remark(f"warning: {error}")
            self._require_volume(client, store, settings)
        self.start_mount()

    def _remark(self, text: str) -> None:
        self._tell(text)
        self.remarks.append(text)

    def _has_groups(self) -> bool:
        return self._raft_groups > 1 or any(group_directory.further(self.plan.data(node)) for node in self.plan.nodes)

    def admin(self) -> contextlib.AbstractContextManager[AdminClient]:
        """A client of the servers' admin ports."""
        plan = self.plan
        if plan.single:
            return admin(plan.admin_addresses)
        return contextlib.closing(AdminClient(plan.admin_addresses, tls=plan.client_tls))

    def start_servers(self) -> None:
        """Start the servers, and wait until they accept changes. Raises ClientError."""
        plan = self.plan
        left = local_plan.running(plan)
        if left:
            names = ", ".join(f"{name} (process {pid})" for name, pid in left.items())
            raise ClientError(f"{names} still run from an earlier start; stop them with: {command('down', plan.directory)}")
        self._owns = True
        if plan.single:
            self._start_nodes(plan.nodes)
        else:
            self._start_cluster()

    def _start_cluster(self) -> None:
        plan = self.plan
        local_plan.prepare(plan)
        files = plan.client_tls
        note = own_certificates.Note(str(files.ca), str(files.cert), str(files.key))
        own_certificates.remember((address for node in plan.nodes for address in (node.listen, node.admin)), note)
        known = [node for node in plan.nodes if is_node(plan.data(node))]
        if not known:
            found(plan.data(plan.nodes[0]), plan.settings(plan.nodes[0]))
            known = [plan.nodes[0]]
        self._start_nodes(known)
        with self.admin() as client:
            self._await_leader(client)
            self._complete(client, known)

    def _require_volume(self, client: AdminClient, store: str, settings: dict[str, str]) -> None:
        """Create the volume, or update its settings. Raises ClientError if it exists with another store than requested."""
        former = find_volume(client, VOLUME)
        has = store if former is None else VolumeSettings.parse(former.settings_json).store_url
        if store not in ("", has):
            raise ClientError(
                f"the volume in {self.plan.directory} has its data in {has}. Start it without --store, then move the data "
                f"with: {command('volume', 'set', self.plan.url, '--store', store)}",
                exit_code=ExitCode.USAGE,
            )
        if not has:
            make_directory(objects := self.plan.directory / "objects")
            has = f"file://{objects}"
        set_up_volume(client, VOLUME, former, {"store": has, "trash_days": TRASH_DAYS, **settings}, self._remark)
        if former is not None and settings:
            client.set_volume(VOLUME, json.dumps(settings))

    def _start_nodes(self, nodes: Iterable[LocalNode]) -> None:
        """Start all nodes at once, because one alone may have to wait for the others. If a majority starts, the others are only
        reported."""
        wanted = list(nodes)
        with ThreadPoolExecutor(len(wanted) or 1, "start") as pool:
            results = list(pool.map(self._try_node, wanted))
        failures = {node.name: error for node, error in zip(wanted, results, strict=True) if error is not None}
        if failures and len(self._nodes) < len(self.plan.nodes) // 2 + 1:
            raise next(iter(failures.values()))
        for name, error in failures.items():
            self._tell(f"{name} does not start: {error}")

    def _try_node(self, node: LocalNode) -> ClientError | None:
        plan = self.plan
        arguments = ["server", *self._place_of(node), *self._server_options]
        if self._metrics is not None:
            offset = plan.nodes.index(node)
            if offset >= PORTS and self._has_groups():  # the other groups of the first nodes have the next ports
                offset += PORTS * (GROUPS_MAX - 1)
            arguments += ["--metrics", str(Address(self._metrics.host, self._metrics.port + offset))]
        try:
            child = spawn(arguments, plan.log(node))
        except ClientError as error:
            return error
        self._nodes[node.name] = child
        self._started_at[node.name] = time.monotonic()
        return None

    def _place_of(self, node: LocalNode) -> list[str]:
        """The arguments that locate a node. A single server needs its address too, which its data directory lacks."""
        return ["--data", str(self.plan.data(node)), *(("--listen", node.listen) if self.plan.single else ())]

    def _await_leader(self, client: AdminClient) -> None:
        until = time.monotonic() + LEADER_S
        while not client.members().leader:
            if time.monotonic() > until:
                raise ClientError(
                    f"the cluster has no leader after {LEADER_S:g} s; see {self.plan.directory}/n*.log",
                    exit_code=ExitCode.UNAVAILABLE,
                )
            time.sleep(_POLL_S)

    def _complete(self, client: AdminClient, known: list[LocalNode]) -> None:
        """Add the nodes that are not members yet, and promote all learners to voters."""
        plan = self.plan
        fresh = [node for node in plan.nodes if node not in known]
        members = client.members()
        for node in plan.nodes:
            if node in fresh or joining.find(members, node.name) is None:
                joining.add(client, plan.data(node), plan.settings(node))
        self._start_nodes(fresh)
        for node in plan.nodes:
            if node.name in self._nodes:
                joining.promote(client, node.name, JOIN_S)

    def start_mount(self) -> None:
        """Mount the volume, if there is a mountpoint. Raises ClientError."""
        if (mountpoint := self.mountpoint) is None:
            return
        try:
            mountpoint.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ClientError(f"cannot create {error.filename}: {error.strerror}") from error
        arguments = ["mount", self.plan.url, str(mountpoint)]
        env = None if self.plan.single else self.plan.client_env

        def start() -> None:
            self._mount = spawn(arguments, self.plan.directory / "mount.log", env)

        # A signal interrupts only the main thread. There it would leave a starting mount that `stop` does not know.
        with ThreadPoolExecutor(1, "start") as pool:
            pool.submit(start).result()

    # --- running

    def run(self) -> int:
        """Wait for a signal, or until there is nothing left to run, and return the exit code. Nodes that were started by hand
        count too."""
        mount = self._mount if self.plan.single else None  # it outlasts the server, which may be started again by hand
        while mount is not None or self._nodes or self._due_at or local_plan.running(self.plan):
            ended = self._await_end()
            if mount is not None and mount.returncode is not None:
                return mount.returncode
            for name in ended:
                self._ended(name)
            self._start_due()
        self._tell("all nodes have ended")
        return ExitCode.FAILURE

    def _await_end(self) -> list[str]:
        """The children that have ended, after a wait of limited length."""
        children = {**self._nodes, **({"": self._mount} if self._mount is not None else {})}
        timeout_s = None if self._nodes else _LOOK_S
        if self._due_at:
            timeout_s = max(min(self._due_at.values()) - time.monotonic(), 0.0)
        with contextlib.ExitStack() as stack:
            fds = {}
            for name, child in children.items():
                with contextlib.suppress(ProcessLookupError):  # reaped already, as poll() will report
                    fd = pidfd_open(child.pid)
                    stack.callback(os.close, fd)
                    fds[fd] = name
            if len(fds) == len(children):
                select.select(list(fds), [], [], timeout_s)
        return [name for name, child in children.items() if child.poll() is not None]

    def _ended(self, name: str) -> None:
        if not name:
            assert self._mount is not None
            code, self._mount = self._mount.returncode, None
            self._tell(f"the mount has ended{_how(code)}; the cluster continues")
            return
        child = self._nodes.pop(name)
        alive = f"{len(local_plan.running(self.plan))} of {len(self.plan.nodes)} nodes run"
        if self._restart:
            if time.monotonic() - self._started_at[name] > _SETTLED_S:
                self._backoffs.pop(name, None)
            delay = self._restart_later(name)
            self._tell(f"{name} has ended{_how(child.returncode)}; {alive}. It restarts in {delay:g} s")
        else:
            place = self._place_of(next(node for node in self.plan.nodes if node.name == name))
            self._tell(f"{name} has ended{_how(child.returncode)}; {alive}. Start it with: {command('server', '-d', *place)}")

    def _restart_later(self, name: str) -> float:
        """Schedule a restart, and return its delay, which doubles each time."""
        delay = self._backoffs.setdefault(name, Backoff(_RESTART)).next()
        self._due_at[name] = time.monotonic() + delay
        return delay

    def _start_due(self) -> None:
        now = time.monotonic()
        for node in self.plan.nodes:
            if self._due_at.get(node.name, now + 1) <= now:
                del self._due_at[node.name]
                if (error := self._try_node(node)) is not None:
                    self._tell(f"{node.name} does not start: {error}")
                    self._restart_later(node.name)
                else:
                    self._tell(f"{node.name} runs again")

    def pids(self) -> list[int]:
        """The processes of the nodes and of the mount."""
        children = [*self._nodes.values(), *([self._mount] if self._mount is not None else [])]
        return [child.pid for child in children]

    # --- ending

    def stop(self) -> None:
        """Stop the mount, then all nodes at once."""
        mount, self._mount = self._mount, None
        stop_child(mount)
        nodes, self._nodes = self._nodes, {}
        for child in nodes.values():
            if child.poll() is None:
                child.send_signal(signal.SIGTERM)
        for child in nodes.values():
            stop_child(child)
        if self._owns:
            places = [self.plan.data(node) for node in self.plan.nodes]
            end(map(group_directory.lock, places))  # nodes that were started by hand
            end(group_directory.lock(place) for data in places for place in local_plan.group_servers(data))

    def __enter__(self) -> Self:
        signal.signal(signal.SIGTERM, interrupt)
        return self

    def __exit__(self, *_: object) -> None:
        # If a second `keelfs down` ended this process, it would then stop the servers under a mount that still stores data.
        before = signal.signal(signal.SIGTERM, lambda *_: None)
        try:
            self.stop()
        finally:
            signal.signal(signal.SIGTERM, before)


def _how(code: int) -> str:
    if code < 0:
        return f" (killed by {signal.Signals(-code).name})"
    return f" (exit code {code})" if code else ""
