"""Determines from the command's argument what to examine, without accessing any path on a known KeelFS mount."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from keelfs.admin.doctor.probe import Probe
from keelfs.admin.node import local_plan, node_directory, node_settings, processes
from keelfs.admin.node.local_plan import META
from keelfs.base.console import command
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.process_ids import INVISIBLE, proc_path
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.client.session.token_source import TokenSource
from keelfs.client.volume_url import SCHEME, Address, VolumeUrl, parse_address, shared_addresses
from keelfs.config.settings import Settings, settings
from keelfs.config.target import (
    MountTableEntry,
    admin_address,
    is_path,
    keelfs_mounts,
    mount_of,
    server_admin_addresses,
    settings_at,
)

LOCK: Final = Path("state/keelfs.lock")  # in a data directory
_LOGS: Final = ("server.log", "mount.log", "up.log")
_ADDRESS_CHARS_MAX: Final = 1024
_DISCOVERY_TIMEOUT_S: Final = 5.0  # for reading the data directory of a server that was discovered, not named


class DataDirectory(NamedTuple):
    """A server's data directory, and the command that starts the server."""

    path: Path
    start: str


@dataclass(frozen=True, slots=True)
class Remote:
    """A cluster, and the credentials for it.

    `url` is set if the command's argument resolves to a volume, and `cluster_id` if the ID is known. `read_only` means that the
    argument is a read-only mount, and `lacks_credentials` that it is a mount whose credentials this command does not have.
    """

    clients: tuple[Address, ...]
    admins: tuple[str, ...]
    tls: ClientTlsFiles | None
    insecure: bool
    token: TokenSource | None = None
    url: VolumeUrl | None = None
    cluster_id: str = ""
    read_only: bool = False
    lacks_credentials: bool = False


@dataclass(frozen=True, slots=True)
class DoctorScope:
    """What the doctor examines. `logs` lists possible log files besides those of the mounts.

    `wants_mount` is False if the user has asked about a mount that exists, or about a server's data directory.
    """

    mounts: tuple[MountTableEntry, ...] = ()
    directories: tuple[DataDirectory, ...] = ()
    remote: Remote | None = None
    logs: tuple[Path, ...] = ()
    wants_mount: bool = True

    @property
    def is_running_here(self) -> bool:
        """Whether a mount or a server was found here. It has its own keys, which this command may lack."""
        return bool(self.mounts or self.directories)


def scope_of(target: str, admin_at: str) -> DoctorScope:
    """Work out what to examine for the command's target. Raises ClientError."""
    if not target:
        return _scope(keelfs_mounts(), _running_servers(), None)
    if target.startswith(SCHEME):
        return DoctorScope(remote=_by_url(target, admin_at, settings()))
    if not is_path(target) and any(mark in target for mark in ".:,"):  # a plain word is probably a mistyped path
        return DoctorScope(remote=_by_url(f"{SCHEME}{target}", admin_at, settings()))
    mount = mount_of(Path(target)) or mount_of(Path(os.path.realpath(target)))
    if mount is not None:
        remote = _by_url(mount.source, admin_at, settings_at(mount))
        data_dirs = _servers_of(remote)
        remote = replace(remote, read_only=mount.read_only, lacks_credentials=_lacks_credentials(mount, remote))
        return replace(_scope([mount], data_dirs, remote), wants_mount=False)
    data_dirs, remote = _by_directory(directory := Path(os.path.abspath(target)))
    remote = replace(remote, admins=tuple(admin_at.split(","))) if admin_at else remote
    scope = _scope([entry for entry in keelfs_mounts() if _is_mount_of(entry, remote)], data_dirs, remote)
    return replace(scope, wants_mount=data_dirs != [directory])


def _scope(mounts: Sequence[MountTableEntry], data_dirs: Sequence[Path], remote: Remote | None) -> DoctorScope:
    logs = tuple(log for data in data_dirs for log in _logs_of(data))
    return DoctorScope(tuple(mounts), tuple(map(_data_directory, data_dirs)), remote, logs)


def _by_url(url: str, admin_at: str, site: Settings) -> Remote:
    authority, _, path = url.removeprefix(SCHEME).partition("/")
    parsed = VolumeUrl.parse(url if path else f"{SCHEME}{authority}/any")
    tls, token = site.tls_files(parsed.addresses), site.token()
    if tls is not None and token is not None:
        tls = ClientTlsFiles(tls.ca)
    return Remote(parsed.addresses, server_admin_addresses(url, admin_at), tls, site.insecure, token, parsed if path else None)


def _lacks_credentials(mount: MountTableEntry, remote: Remote) -> bool:
    if remote.tls is not None:
        return remote.tls.cert is None and remote.token is None
    return not remote.insecure and (mount.user != os.geteuid() or not all(address.is_loopback for address in remote.clients))


def _by_directory(directory: Path) -> tuple[list[Path], Remote]:
    """Return the data directories in `directory`, and the cluster that they belong to."""
    if (plan := local_plan.load(directory)) is not None and not plan.single:
        clients = tuple(parse_address(node.listen) for node in plan.nodes)
        remote = Remote(clients, tuple(plan.admin_addresses), plan.client_tls, insecure=False)
        data_dirs = [plan.data(node) for node in plan.nodes]
    else:
        data_dirs = [path for path in (directory / META, directory) if (path / "identity.json").exists()][:1]
        if not data_dirs:
            raise ClientError(
                f"{directory} is neither on a KeelFS mount nor the directory of a server or of 'keelfs up'. "
                "Name one of these or a keel:// URL, or nothing to check this machine",
                exit_code=ExitCode.USAGE,
            )
        remote = _remote_of_node(data_dirs[0])
    return data_dirs, remote


def _remote_of_node(data: Path) -> Remote:
    """Return the addresses and credentials with which to reach a data directory's node.

    Without a client certificate, the node's own certificate is used, because nodes have the admin role.
    """
    site = settings()
    node = node_settings.read(data)
    client = parse_address(node.client_address if node is not None else _listen_address(data) or site.listen.split(",")[0])
    tls = site.tls_files([client])
    if node is not None and node.tls_ca and (tls is None or tls.cert is None):
        tls = ClientTlsFiles.from_options(node.tls_ca, node.tls_cert, node.tls_key)
    admin = node.admin_address if node is not None else site.admin or admin_address(client)
    insecure = site.insecure or (node is not None and node.insecure)
    return Remote((client,), (admin,), tls, insecure, cluster_id=node_directory.cluster_id(data))


def _listen_address(data: Path) -> str:
    """Return the address of a single server, or "" if it is unknown.

    Such a server stores no settings, so this reads the address file of `keelfs up`, or else the server's command line.
    """
    with contextlib.suppress(OSError, ValueError, IndexError):
        if data.name == META and (data.parent / "address").exists():
            with open(data.parent / "address") as file:
                return file.read(_ADDRESS_CHARS_MAX).strip()
        argv = proc_path(processes.holder(data / LOCK) or INVISIBLE, "cmdline").read_text().replace("=", "\0").split("\0")
        return argv[argv.index("--listen") + 1].replace("0.0.0.0", "127.0.0.1")
    return ""


def _data_directory(data: Path) -> DataDirectory:
    if data.name == META and os.path.exists(data.parent / "address"):
        return DataDirectory(data, command("up", "-d", data.parent, "MOUNTPOINT"))
    return DataDirectory(data, command("server", "-d", "--data", data))


def _logs_of(data: Path) -> list[Path]:
    """Return the possible log files of a data directory. `keelfs up` keeps them in the parent directory."""
    is_from_up = any(os.path.exists(data.parent / name) for name in ("address", local_plan.FILE_NAME))
    return [data / "server.log", *(data.parent / name for name in (f"{data.name}.log", *_LOGS) if is_from_up)]


def _is_mount_of(mount: MountTableEntry, remote: Remote) -> bool:
    try:
        return bool(shared_addresses(VolumeUrl.parse(mount.source).addresses, remote.clients))
    except ClientError:
        return False


def _servers_of(remote: Remote) -> list[Path]:
    """Return the data directories of a cluster's servers on this machine.

    Any user can fake a data directory, so reading it may fail or hang, and is done in a probe.
    """
    nodes = {data: Probe(partial(_remote_of_node, data), _DISCOVERY_TIMEOUT_S) for data in _running_servers()}
    data_dirs = []
    for data, probe in nodes.items():
        node = probe.result()
        if isinstance(node, Remote) and shared_addresses(node.clients[:1], remote.clients):
            data_dirs.append(data)
    return data_dirs


def _running_servers() -> list[Path]:
    """Return the data directories whose lock is held by a process that this user may inspect."""
    locks = [line.split() for line in Path("/proc/locks").read_text().splitlines()]
    data_dirs = set()
    for pid in {fields[4] for fields in locks if fields[1] == "FLOCK"}:
        with contextlib.suppress(OSError):
            for descriptor in Path("/proc", pid, "fd").iterdir():
                with contextlib.suppress(OSError):
                    if (path := descriptor.readlink()).match(str(LOCK)):
                        data_dirs.add(path.parent.parent)
    return sorted(data for data in data_dirs if os.path.exists(data / LOCK))  # a container's paths might not exist here
