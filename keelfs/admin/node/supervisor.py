"""Runs a single server or a whole cluster, and a mount, as child processes: `keelfs up` and `keelfs demo`.

Starting is idempotent: it keeps what an interrupted start has done, and does the rest. Rules:
- A server that exits is reported. It is restarted only on request, so that users can observe the loss of a node. Restarts use
  backoff, so that a server that cannot start does not fill the disk with its errors.
- A single server stops when its mount exits. A cluster keeps running.
- When this process exits, it stops the mount first, then all servers together. stopping.py cleans up after a SIGKILL.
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
from keelfs.admin.node.node_directory import catch_up_old_node, found_new_cluster, is_node
from keelfs.admin.node.processes import interrupt, stop_child, stop_holders
from keelfs.admin.volume.formatting import TRASH_DAYS, find_volume, set_up_volume
from keelfs.base.background import spawn
from keelfs.base.console import command
from keelfs.base.directory_syncs import make_directory
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.local_files import ensure_directory
from keelfs.base.pidfd import pidfd_open
from keelfs.base.process_ids import process_text
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.client.volume_url import Address
from keelfs.config import own_certificates
from keelfs.core.numbers import GROUPS_MAX
from keelfs.objects.store_urls import url_of
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos.referral import PORTS
from keelfs.rpc.admin_client import AdminClient, admin

LEADER_S: Final = 30.0
JOIN_S: Final = 60.0
_POLL_S: Final = 0.1
_EXTERNAL_POLL_S: Final = 1.0
_RESTART: Final = RetryPolicy(1.0, 30.0)
_SETTLED_S: Final = 60.0  # a node that has run for this long restarts after the shortest delay


class Supervisor:
    """Owns the child processes, and stops them when its context exits. `remarks` collects important startup messages."""

    def __init__(
        self,
        plan: LocalPlan,
        mountpoint: Path | None,
        notify: Callable[[str], None],
        *,
        restart: bool = False,
        metrics: Address | None = None,
        server_options: Iterable[str] = (),
        raft_groups: int = 1,
    ) -> None:
        """`metrics` is the first node's metrics address; the other nodes use the following ports.

        `raft_groups` is the minimum number of Raft groups.
        """
        self._raft_groups = raft_groups
        self._metrics = metrics
        self._server_options = list(server_options)
        self.plan = plan
        self.mountpoint = mountpoint
        self._notify = notify
        self.remarks: list[str] = []
        self._restart = restart
        self._owns_servers = False  # True once this process has started the servers
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}
        self._mount: subprocess.Popen[bytes] | None = None
        self._started_at: dict[str, float] = {}
        self._backoffs: dict[str, Backoff] = {}
        self._due_at: dict[str, float] = {}

    # --- starting

    def start(self, store: str = "", **settings: str) -> None:
        """Start the servers, create the volume if it is missing, and mount it. Raises ClientError.

        `store` is the object store for a new volume; if empty, the objects go into the plan's directory. `settings` are applied
        to the volume even if it already exists.
        """
        self.start_servers()
        with self.admin() as client:
            if self._has_groups():
                groups.add_up_to(client, self._raft_groups)
                try:
                    groups.await_nodes(client, JOIN_S, self._notify)
                except ClientError as error:  # not fatal, because the volumes of the other groups still work
                    self._remark(f"warning: {error}")
            self._require_volume(client, store, settings)
        self.start_mount()

    def _remark(self, text: str) -> None:
        self._notify(text)
        self.remarks.append(text)

    def _has_groups(self) -> bool:
        return self._raft_groups > 1 or any(group_directory.additional_groups(self.plan.data(node)) for node in self.plan.nodes)

    def admin(self) -> contextlib.AbstractContextManager[AdminClient]:
        """A client of the servers' admin ports."""
        plan = self.plan
        if plan.single:
            return admin(plan.admin_addresses)
        return contextlib.closing(AdminClient(plan.admin_addresses, tls=plan.client_tls))

    def start_servers(self) -> None:
        """Start the servers, and wait until they accept changes. Raises ClientError."""
        plan = self.plan
        leftovers = local_plan.running(plan)
        if leftovers:
            names = ", ".join(f"{name} ({process_text(pid)})" for name, pid in leftovers.items())
            raise ClientError(f"{names} still run from an earlier start; stop them with: {command('down', plan.directory)}")
        self._owns_servers = True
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
        existing = [node for node in plan.nodes if is_node(plan.data(node))]
        if not existing:
            found_new_cluster(plan.data(plan.nodes[0]), plan.settings(plan.nodes[0]))
            existing = [plan.nodes[0]]
        for node in existing:
            try:
                catch_up_old_node(plan.data(node), [plan.data(peer) for peer in existing if peer != node], self._remark)
            except ClientError as error:  # not fatal, because a majority may start anyway
                self._remark(f"warning: {error}")
        self._start_nodes(existing)
        with self.admin() as client:
            self._await_leader(client)
            self._add_and_promote(client, existing)

    def _require_volume(self, client: AdminClient, store: str, settings: dict[str, str]) -> None:
        """Create the volume, or update its settings. Raises ClientError if it exists with a different store than requested."""
        former = find_volume(client, VOLUME)
        store_url = store if former is None else VolumeSettings.parse(former.settings_json).store_url
        if store not in ("", store_url):
            raise ClientError(
                f"the volume in {self.plan.directory} has its data in {store_url}. Start it without --store, then move "
                f"the data with: {command('volume', 'set', self.plan.url, '--store', store)}",
                exit_code=ExitCode.USAGE,
            )
        if not store_url:
            objects = self.plan.directory / "objects"
            make_directory(objects)
            store_url = url_of(objects)
        set_up_volume(client, VOLUME, former, {"store": store_url, "trash_days": TRASH_DAYS, **settings}, self._remark)
        if former is not None and settings:
            client.set_volume(VOLUME, json.dumps(settings))

    def _start_nodes(self, nodes: Iterable[LocalNode]) -> None:
        """Start the nodes in parallel, because a node may have to wait for the others.

        If a majority is running, failures are only reported.
        """
        to_start = list(nodes)
        with ThreadPoolExecutor(len(to_start) or 1, "start") as pool:
            results = list(pool.map(self._try_node, to_start))
        failures = {node.name: error for node, error in zip(to_start, results, strict=True) if error is not None}
        if failures and len(self._nodes) < len(self.plan.nodes) // 2 + 1:
            raise next(iter(failures.values()))
        for name, error in failures.items():
            self._remark(f"warning: {name} does not start: {error}")

    def _try_node(self, node: LocalNode) -> ClientError | None:
        plan = self.plan
        arguments = ["server", *self._node_arguments(node), *self._server_options]
        if self._metrics is not None:
            offset = plan.nodes.index(node)
            if offset >= PORTS and self._has_groups():  # skip the ports that the first nodes use for their other groups
                offset += PORTS * (GROUPS_MAX - 1)
            arguments += ["--metrics", str(Address(self._metrics.host, self._metrics.port + offset))]
        try:
            child = spawn(arguments, plan.log(node))
        except ClientError as error:
            return error
        self._nodes[node.name] = child
        self._started_at[node.name] = time.monotonic()
        return None

    def _node_arguments(self, node: LocalNode) -> list[str]:
        """The arguments that locate a node. A single server needs its address too, which its data directory lacks."""
        return ["--data", str(self.plan.data(node)), *(("--listen", node.listen) if self.plan.single else ())]

    def _await_leader(self, client: AdminClient) -> None:
        deadline_s = time.monotonic() + LEADER_S
        while not client.members().leader:
            if time.monotonic() > deadline_s:
                raise ClientError(
                    f"the cluster has no leader after {LEADER_S:g} s; see {self.plan.directory}/n*.log",
                    exit_code=ExitCode.UNAVAILABLE,
                )
            time.sleep(_POLL_S)

    def _add_and_promote(self, client: AdminClient, existing: list[LocalNode]) -> None:
        """Add the nodes that are not members yet, and promote all learners to voters."""
        plan = self.plan
        new_nodes = [node for node in plan.nodes if node not in existing]
        members = client.members()
        for node in plan.nodes:
            if node in new_nodes or joining.find(members, node.name) is None:
                joining.add(client, plan.data(node), plan.settings(node))
        self._start_nodes(new_nodes)
        for node in plan.nodes:
            if node.name in self._nodes:
                joining.promote(client, node.name, JOIN_S)

    def start_mount(self) -> None:
        """Mount the volume, if there is a mountpoint. Raises ClientError."""
        if (mountpoint := self.mountpoint) is None:
            return
        try:
            ensure_directory(mountpoint, 0o755)
        except OSError as error:
            raise ClientError(f"cannot create {error.filename}: {error.strerror}") from error
        arguments = ["mount", self.plan.url, str(mountpoint)]
        env = None if self.plan.single else self.plan.client_env

        def start() -> None:
            self._mount = spawn(arguments, self.plan.directory / "mount.log", env)

        # Spawn in a thread. A signal could interrupt the main thread mid-start, and leave a mount that `stop` does not know
        # about.
        with ThreadPoolExecutor(1, "start") as pool:
            pool.submit(start).result()

    # --- running

    def run(self) -> int:
        """Wait for a signal, or until there is nothing left to run, and return the exit code. Nodes that were started by hand
        count too."""
        # The mount may outlive its server, which the user can restart by hand.
        mount = self._mount if self.plan.single else None
        while mount is not None or self._nodes or self._due_at or local_plan.running(self.plan):
            exited = self._wait_for_exits()
            if mount is not None and mount.returncode is not None:
                return mount.returncode
            for name in exited:
                self._on_exit(name)
            self._start_due()
        self._notify("all nodes have exited")
        return ExitCode.FAILURE

    def _wait_for_exits(self) -> list[str]:
        """Wait for a child to exit or a timer to expire, and return the names of the exited children ("" for the mount)."""
        children = {**self._nodes, **({"": self._mount} if self._mount is not None else {})}
        timeout_s = None if self._nodes else _EXTERNAL_POLL_S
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

    def _on_exit(self, name: str) -> None:
        if not name:
            assert self._mount is not None
            code, self._mount = self._mount.returncode, None
            self._notify(f"the mount has exited{_exit_text(code)}; the cluster continues")
            return
        child = self._nodes.pop(name)
        alive = f"{len(local_plan.running(self.plan))} of {len(self.plan.nodes)} nodes are running"
        if self._restart:
            if time.monotonic() - self._started_at[name] > _SETTLED_S:
                self._backoffs.pop(name, None)
            delay = self._restart_later(name)
            self._notify(f"{name} has exited{_exit_text(child.returncode)}; {alive}. It restarts in {delay:g} s")
        else:
            arguments = self._node_arguments(next(node for node in self.plan.nodes if node.name == name))
            start = command("server", "-d", *arguments)
            self._notify(f"{name} has exited{_exit_text(child.returncode)}; {alive}. Start it with: {start}")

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
                    self._notify(f"{node.name} does not start: {error}")
                    self._restart_later(node.name)
                else:
                    self._notify(f"{node.name} has restarted")

    def pids(self) -> list[int]:
        """The process IDs of the nodes and of the mount."""
        children = [*self._nodes.values(), *([self._mount] if self._mount is not None else [])]
        return [child.pid for child in children]

    # --- stopping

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
        if self._owns_servers:
            data_dirs = [self.plan.data(node) for node in self.plan.nodes]
            stop_holders(map(group_directory.lock, data_dirs))  # nodes that were started by hand
            stop_holders(group_directory.lock(path) for data in data_dirs for path in local_plan.group_servers(data))

    def __enter__(self) -> Self:
        signal.signal(signal.SIGTERM, interrupt)
        return self

    def __exit__(self, *_: object) -> None:
        # Ignore SIGTERM while stopping. Otherwise a second `keelfs down` would kill this process, and then stop the servers
        # while the mount is still storing data.
        old_handler = signal.signal(signal.SIGTERM, lambda *_: None)
        try:
            self.stop()
        finally:
            signal.signal(signal.SIGTERM, old_handler)


def _exit_text(code: int) -> str:
    if code < 0:
        return f" (killed by {signal.Signals(-code).name})"
    return f" (exit code {code})" if code else ""
