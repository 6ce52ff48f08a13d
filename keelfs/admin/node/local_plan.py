"""The servers and the directory layout of `keelfs up`. Ports are chosen once, so that URLs stay the same.

DIR/objects/        file data of the volume `main`
DIR/up.path         the path of DIR itself, which the volume and the settings of the nodes contain
DIR/up.lock         locked by the running `keelfs up`
DIR/*.log           one for each server; mount.log, up.log

A single server, which uses the certificates of the user's own CA:
DIR/address         its address
DIR/meta/           its data directory

A cluster:
DIR/cluster.json    names and ports of the nodes
DIR/certs/          ca, n1.., admin (for clients)
DIR/keelfs.toml     KEELFS_CONFIG=DIR/keelfs.toml makes every command find this cluster
DIR/n1/ ..          data directories
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from keelfs.admin.node import group_directory, node_settings
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.node_settings import NodeSettings
from keelfs.admin.node.processes import holder
from keelfs.base.console import command
from keelfs.base.directory_syncs import make_directory
from keelfs.base.errors import ClientError, failing_as
from keelfs.base.exit_codes import ExitCode
from keelfs.base.local_files import try_lock
from keelfs.base.process_ids import announce, process_text
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.client.volume_url import parse_address
from keelfs.config.target import admin_address
from keelfs.core.numbers import GROUPS_MAX
from keelfs.protos.referral import PORTS
from keelfs.raft.log.atomic_file import replace
from keelfs.raft.log.disk import RealDisk
from keelfs.tls.certificates import CA_NAME, make_missing
from keelfs.tls.contexts import TlsFiles

VOLUME: Final = "main"
META: Final = "meta"
ADDRESS: Final = "address"
PATH: Final = "up.path"
FILE_NAME: Final = "cluster.json"
FORMAT: Final = 1
SIZES: Final = (1, 3, 5)
CLIENT: Final = "admin"
EXIT_WAIT_S: Final = 2.0  # how long a process takes to exit after its file system was unmounted
_HOSTS: Final = ("127.0.0.1", "localhost")


@dataclass(frozen=True, slots=True)
class LocalNode:
    name: str
    listen: str
    admin: str
    peer: str


@dataclass(frozen=True, slots=True)
class LocalPlan:
    directory: Path
    nodes: tuple[LocalNode, ...]
    single: bool = False  # one server without a port for other nodes

    @property
    def authority(self) -> str:
        """The nodes' addresses, as in a URL."""
        return ",".join(node.listen for node in self.nodes)

    @property
    def url(self) -> str:
        return f"keel://{self.authority}/{VOLUME}"

    @property
    def admin_addresses(self) -> list[str]:
        return [node.admin for node in self.nodes]

    @property
    def certs(self) -> Path:
        return self.directory / "certs"

    @property
    def config(self) -> Path:
        return self.directory / "keelfs.toml"

    @property
    def client_tls(self) -> ClientTlsFiles:
        """The certificate files for clients."""
        return ClientTlsFiles(*(self.certs / name for name in (f"{CA_NAME}.crt", f"{CLIENT}.crt", f"{CLIENT}.key")))

    @property
    def client_env(self) -> dict[str, str]:
        """The settings, as environment variables, for a command that uses this cluster."""
        files = self.client_tls
        return {"KEELFS_TLS_CA": str(files.ca), "KEELFS_TLS_CERT": str(files.cert), "KEELFS_TLS_KEY": str(files.key)}

    def data(self, node: LocalNode) -> Path:
        return self.directory / (META if self.single else node.name)

    def log(self, node: LocalNode) -> Path:
        return self.directory / f"{node.name}.log"

    def settings(self, node: LocalNode) -> NodeSettings:
        """Return the settings with which the node starts."""
        tls = TlsFiles.of(self.certs, node.name)
        return node_settings.complete(name=node.name, listen=node.listen, admin=node.admin, peer=node.peer, tls=tls)


def plan(directory: Path, count: int | None = None, groups: int = 1) -> LocalPlan:
    """Load the directory's plan, or create one.

    A new plan has `count` nodes (by default a single server), and free ports for `groups` Raft groups. Raises ClientError.
    """
    if count not in (None, *SIZES):
        raise ClientError("run 1, 3 or 5 nodes; an even number would not survive more failures", exit_code=ExitCode.USAGE)
    existing = load(directory)
    # A server in `meta` counts even without a plan: a new cluster would mistake its objects for those of a lost volume.
    node_count = None
    if existing is not None:
        node_count = len(existing.nodes)
    elif (directory / META).exists():
        node_count = 1
    if node_count is not None and count not in (None, node_count):
        contents = "a single server" if node_count == 1 else f"a cluster of {node_count} nodes"
        raise ClientError(
            f"{directory} holds {contents}; leave --nodes out, or use another directory", exit_code=ExitCode.USAGE
        )
    if existing is not None:
        _require_same_path(directory)
        return existing
    if group_directory.lock(directory).exists():
        advice = f"start it with: {command('server', '--data', directory)}"
        raise ClientError(f"{directory} is the data directory of a server; {advice}", exit_code=ExitCode.USAGE)
    _write(directory, PATH, f"{json.dumps(os.path.abspath(directory))}\n")
    if count is not None and count > 1:
        return make_cluster(directory, count, groups)
    address = f"127.0.0.1:{free_ports(1, PORTS * groups)[0]}"
    _write(directory, ADDRESS, f"{address}\n")
    return _single(directory, address)


def _require_same_path(directory: Path) -> None:
    """Raise ClientError if the directory was moved or copied. Its volume would still write data to the old path."""
    if (former := _former_path(directory)) is None:
        return
    advice = "Move it there, or make that path a symbolic link to it"
    if is_copy(directory):
        advice = "The original is still there, so use that instead of this copy"
    raise ClientError(
        f"{directory} was set up as {former}, and its volume and settings still name that path. {advice}",
        exit_code=ExitCode.USAGE,
    )


def is_copy(directory: Path) -> bool:
    """Whether the directory is a copy whose original still exists. Raises ClientError."""
    if (former := _former_path(directory)) is None or not former.is_dir():
        return False
    own_plan = load(directory)
    try:
        original = load(former)
    except ClientError as error:
        return isinstance(error.__cause__, OSError)  # an unreadable plan may still be the original's
    return own_plan is not None and original is not None and own_plan.url == original.url


def _former_path(directory: Path) -> Path | None:
    """Where the directory was set up, if it has been moved or copied since. Raises ClientError."""
    try:
        former = Path(json.loads((directory / PATH).read_bytes()))
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError) as error:
        raise ClientError(f"cannot read {directory / PATH}: {error}") from error
    return former if os.path.realpath(former) != os.path.realpath(directory) else None


def load(directory: Path) -> LocalPlan | None:
    """The directory's plan, or None. Raises ClientError if it cannot be used."""
    path = directory / FILE_NAME
    try:
        document = json.loads(path.read_bytes())
        if document["format"] != FORMAT:
            raise ClientError(f"{path} has format {document['format']!r}, and this release reads format {FORMAT}")
        nodes = tuple(LocalNode(**node) for node in document["nodes"])
        for node in nodes:
            for address in (node.listen, node.admin, node.peer):
                parse_address(address)
        if not nodes:
            raise ValueError("no nodes")
    except FileNotFoundError:
        return _load_single(directory)
    except OSError as error:
        raise ClientError(f"cannot read {path}: {error.strerror}") from error
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ClientError(f"{path} cannot be used: {error!r}; use another directory") from error
    return LocalPlan(directory, nodes)


def _load_single(directory: Path) -> LocalPlan | None:
    try:
        address = (directory / ADDRESS).read_text(errors="replace").strip()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ClientError(f"cannot read {directory / ADDRESS}: {error.strerror}") from error
    return _single(directory, address) if address else None


def _single(directory: Path, address: str) -> LocalPlan:
    return LocalPlan(directory, (LocalNode("server", address, admin_address(parse_address(address)), ""),), single=True)


def make_cluster(directory: Path, count: int, groups: int = 1) -> LocalPlan:
    """Create the plan for a cluster, which may have one node. The ports leave room for more Raft groups. Raises ClientError."""
    nodes = [
        LocalNode(f"n{number}", *(f"127.0.0.1:{port + offset}" for offset in range(PORTS)))
        for number, port in enumerate(free_ports(count, PORTS * groups, apart=PORTS * GROUPS_MAX), 1)
    ]
    local_plan = LocalPlan(directory, tuple(nodes))
    _write(directory, FILE_NAME, json.dumps({"format": FORMAT, "nodes": [asdict(node) for node in nodes]}, indent=1) + "\n")
    return local_plan


def prepare(local_plan: LocalPlan) -> None:
    """Create missing certificates and settings. Raises ClientError."""
    make_missing(local_plan.certs, CLIENT, [node.name for node in local_plan.nodes], _HOSTS)
    files = local_plan.client_tls
    settings = {"listen": local_plan.authority, "tls_ca": files.ca, "tls_cert": files.cert, "tls_key": files.key}
    text = "".join(f"{key} = {json.dumps(str(value))}\n" for key, value in settings.items())
    if not local_plan.config.exists():
        _write(local_plan.directory, local_plan.config.name, text)


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Lock the directory for this process. Raises ClientError if another process keeps the lock.

    This waits up to EXIT_WAIT_S, because the previous holder may still be exiting after an unmount.
    """
    path = directory / "up.lock"
    try:
        make_directory(directory)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise ClientError(f"cannot create {error.filename}: {error.strerror}") from error
    try:
        deadline_s = time.monotonic() + EXIT_WAIT_S
        while not try_lock(fd):
            if time.monotonic() > deadline_s:
                raise ClientError(
                    f"{process_text(holder(path))} runs in {directory}; stop it with: {command('down', directory)}"
                )
            time.sleep(0.05)
        announce(fd)
        yield
    finally:
        os.close(fd)


def running(local_plan: LocalPlan, nodes: Sequence[LocalNode] | None = None) -> dict[str, int]:
    """Return the process IDs of the running nodes, by name."""
    pids = {node.name: holder(group_directory.lock(local_plan.data(node))) for node in nodes or local_plan.nodes}
    return {name: pid for name, pid in pids.items() if pid is not None}


def group_servers(data: Path) -> dict[Path, int]:
    """Return the process IDs of a node's additional Raft groups, by data directory."""
    directories = [group_directory.path(data, group) for group in group_directory.additional_groups(data)]
    return {path: pid for path in directories if (pid := holder(group_directory.lock(path))) is not None}


def _write(directory: Path, name: str, text: str) -> None:
    with failing_as(f"cannot write {directory / name}"):
        make_directory(directory, strict=True)
        replace(RealDisk(), os.fspath(directory), name, text.encode())
