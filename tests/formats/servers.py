"""The examples that real servers and clients write: data directories, a store with backups, dumps and a state image."""

from __future__ import annotations

import hashlib
import os
import stat
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import keelfs
from keelfs.admin.backup import cluster_restore, source
from keelfs.admin.dump import dump_file, volume_load
from keelfs.admin.node import group_directory, image_download, local_plan, node_directory, node_settings
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.volume import formatting
from keelfs.api.runner import runner
from keelfs.base.forked import silent
from keelfs.metaserver import copy_guard
from keelfs.metaserver.activity.history import FILE_NAME as USAGE_FILE
from keelfs.metaserver.activity.history import _valid_blocks, unpacked
from keelfs.metaserver.config import LOG_SEGMENT_MIN
from keelfs.metaserver.groups import mirror_nodes
from keelfs.metaserver.replica import start_record, waivers
from keelfs.metaserver.store import marks
from keelfs.objects.encryption import Encryption
from keelfs.raft.image.file import ImageReader
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.hard_state import HardStateFile
from keelfs.raft.peer.peer_book import KnownDisk, PeerBook
from keelfs.rpc import changes
from keelfs.rpc.admin_client import AdminClient
from tests.formats.objects import PAYLOAD
from tests.kit.servers.stream_peer import serving

#: The state and the backups contain this URL. It is valid wherever the examples are unpacked.
STORE = "file:///proc/self/cwd/store"
KEY = bytes(range(64, 96))
KEY_FILE = Path("key")
NODE, SINGLE, SETUP = Path("node"), Path("single"), Path("setup")


class RunningServer(NamedTuple):
    address: str
    admin: AdminClient

    def volume(self, name: str, **options: Any) -> keelfs.Volume:
        key = {"key_file": KEY_FILE} if name == "encrypted" else {}
        return keelfs.Volume(f"keel://{self.address}/{name}", insecure=True, cache_size=0, **key, **options)


@contextmanager
def running(directory: Path) -> Iterator[RunningServer]:
    """Run a server in the Python API's thread, on free ports."""
    (port,) = free_ports(1, 3)
    listen, admin, peer = (f"127.0.0.1:{port + offset}" for offset in range(3))
    config = {"listen": listen, "admin": admin, "log_segment_bytes": LOG_SEGMENT_MIN, "reserve_bytes": 0}
    config["changelog_keep_s"] = 0  # otherwise the example's records would expire after a week
    if settings := node_settings.read(directory):
        config |= {"name": settings.name, "peer_listen": peer}
    stack = AsyncExitStack()
    runner().call(lambda: stack.enter_async_context(serving(directory.absolute(), volume=False, **config)))
    try:
        with closing(AdminClient(admin, insecure=True)) as client:
            yield RunningServer(listen, client)
    finally:
        runner().call(stack.aclose)


def write() -> None:
    KEY_FILE.touch(0o600)
    KEY_FILE.write_text(KEY.hex())
    node_directory.found_new_cluster(NODE, node_settings.complete(name="n1", listen="127.0.0.1:7420"))
    with running(NODE) as server:
        formatting.create_volume(server.admin, "plain", {"store": STORE, "block_bytes": 65536})
        server.admin.set_backups(STORE, KEY)
        server.admin.flush_backups()
        _fill(server, "plain")
        server.admin.history("plain", 0)  # takes a sample
    checkpoint = (NODE / "state/data.mdb").read_bytes()
    with running(NODE) as server:
        encoding = {"compression": "zstd", "encryption": Encryption.new(KEY).describe()}
        formatting.create_volume(server.admin, "encrypted", {"store": STORE} | encoding)
        _fill(server, "encrypted")
        for name in ("plain", "encrypted"):
            Path(f"{name}.dump").write_bytes(b"".join(server.admin.dump(name, b"")))
        server.admin.run_backup("plain")
        server.admin.flush_backups(whole_log=True)
        image_download.download(server.admin.save_image(), Path("state.image"))
    (NODE / "state/data.mdb").write_bytes(checkpoint)  # as after a crash: the second volume is only in the log
    Path("marker").write_bytes(marks.encode(marks.KeyRange(b"after", True, 1000)))  # an entry of Raft's log
    waivers.add(NODE, 1 << 40)
    PeerBook.open(RealDisk(), str(NODE)).record_start("n2", KnownDisk("disk", 5, bytes(range(16))))
    with running(SINGLE) as server:
        _load_dumps(server)
    for directory in (NODE, SINGLE):
        (directory / copy_guard.FILE_NAME).unlink()
        (directory / start_record.FILE_NAME).unlink()  # it describes this machine; `_write_setup_files` has an example
        (directory / "state/ballast").unlink(missing_ok=True)  # megabytes of zeros
        (directory / "state/lock.mdb").unlink()  # its layout depends on the C library
    _write_setup_files()


def _write_setup_files() -> None:
    """Write the plans of `keelfs up`, and what a node keeps about an additional Raft group."""
    for name, nodes in (("one", 1), ("three", 3)):
        (SETUP / name).mkdir(parents=True)
        local_plan.plan(Path("/proc/self/cwd", SETUP, name), nodes)
    group_directory.request_groups(SETUP, 3)
    group_directory.note_start(SETUP, 2)
    group_directory.path(SETUP, 2).mkdir(parents=True)
    mirror_nodes.write(group_directory.path(SETUP, 2), ["n1", "n2"])
    starts = [start_record.Start(*range(first, first + 5)) for first in (1, 6, 11)]
    start_record.save(SETUP, start_record.StartRecord(*starts, claimed={1: 16}, policy_set={2: 17}))


def read_setup_files() -> dict[str, Any]:
    plans = [local_plan.plan(SETUP / name) for name in ("one", "three")]
    record = start_record.load(SETUP, {})
    starts = [record.latest, record.previous, record.copied, record.claimed, record.policy_set]
    return ({"last start": starts} if record.latest else {}) | {
        "plans": [f"{plan.data(node)} {node.listen} {node.admin} {node.peer}" for plan in plans for node in plan.nodes],
        "groups": [
            group_directory.requested_count(SETUP),
            group_directory.additional_groups(SETUP),
            group_directory.has_started(SETUP, 2),
        ],
        "mirror nodes": mirror_nodes.read(group_directory.path(SETUP, 2)),
    }


def _fill(server: RunningServer, name: str) -> None:
    """Create files that every user may read, because any user may run the tests."""
    with server.volume(name, leases=True) as volume:
        volume.mkdir("packed")
        for number in range(3):
            volume.write_bytes(f"packed/{number}", b"%d" % number * 5000)
    with server.volume(name) as volume:
        volume.mkdir("project")
        volume.setacl("project", "u::rwx,u:1001:rwx,g::r-x,m::rwx,o::r-x")
        volume.setacl("project", "u::rwx,g::r-x,g:2001:rwx,m::rwx,o::r-x", default=True)
        volume.set_quota("project", bytes=1 << 30, inodes=1000, soft_bytes=1 << 29, soft_inodes=500, grace_s=3600)
        volume.write_bytes("project/large", PAYLOAD)
        volume.setxattr("project/large", "user.color", b"blue")
        volume.write_bytes("project/small", b"before the snapshot")
        volume.create_snapshot("project", "first")
        volume.write_bytes("project/small", b"after the snapshot")
        volume.link("project/small", os.fsdecode(b"not \xff UTF-8"))
        volume.symlink("project/large", "symlink")


def _load_dumps(server: RunningServer) -> None:
    for path in sorted(Path().glob("*.dump")):
        with path.open("rb") as file:
            volume_load.load(server.admin, dump_file.verified_frames(file, path.name), path.stem, "", adopt=False)


def _describe(volume: keelfs.Volume, path: str) -> Iterator[tuple[str, str]]:
    """Yield each path of a tree, with a line about its attributes and contents."""
    info = volume.lstat(path)
    facts = [stat.filemode(info.st_mode), info.st_nlink, f"{info.st_uid}:{info.st_gid}", info.st_mtime_ns]
    if stat.S_ISLNK(info.st_mode):
        facts.append(volume.readlink(path))
    elif stat.S_ISREG(info.st_mode):
        facts += [info.st_size, hashlib.sha256(volume.read_bytes(path)).hexdigest()[:16], volume.getacl(path)]
        facts += [f"{name}={volume.getxattr(path, name).decode()}" for name in volume.listxattr(path) if name[:5] == "user."]
    else:
        facts += [volume.getacl(path), volume.getacl(path, default=True)]
        for name in sorted(set(volume.listdir(path)) - {".trash"}):
            yield from _describe(volume, os.path.join(path, name))
    yield path, " ".join(map(str, facts)).strip()


def _read_volumes(server: RunningServer, *trees: str) -> dict[str, Any]:
    contents: dict[str, Any] = {}
    for name in sorted(volume.name for volume in server.admin.volumes()):
        with server.volume(name, read_only=True) as volume:
            contents |= {name + path: line for tree in ("/", *trees) for path, line in _describe(volume, tree)}
            quota = volume.quota("project")
            limits = [quota.bytes, quota.inodes, quota.soft_bytes, quota.soft_inodes, quota.grace_s]
            contents[f"quota of {name}/project"] = f"{quota.bytes_used} bytes, {quota.files} files, limits {limits}"
    return contents


def read_node() -> dict[str, Any]:
    with running(NODE) as server:
        contents = _read_volumes(server, "/project/.snapshots/first")
        with closing(
            changes.Changes(server.admin, volume="plain", path=b"project", after=changes.BEGINNING, done=True, once=True)
        ) as log:
            contents["changelog"] = [f"{change.index} {change.time_ns} {change.path!r}" for change in log]
        return contents


def read_node_files() -> dict[str, Any]:
    """Read the files whose contents a running server does not show."""
    peer = PeerBook.open(RealDisk(), str(NODE)).get("n2")
    marker = marks.decode(Path("marker").read_bytes())
    with ImageReader(RealDisk(), "state.image") as image:
        header = image.header
        image.verify()
    return {
        "identity": [node_directory.cluster_id(NODE), node_directory.node_id(NODE)],
        "image": [header.cluster_id, header.index, header.term, header.digest.hex(), header.created_ns],
        "marker": [marker.after.decode(), marker.is_periodic, marker.keys],
        "peer": [peer.incarnation, peer.start, peer.nonce.hex()],
        "term and vote": list(HardStateFile(RealDisk(), str(NODE), must_exist=True).state),
        "usage": [[*volume, *unpacked(samples)] for volume, samples in _valid_blocks((NODE / USAGE_FILE).read_bytes())],
        "waived": sorted(waivers.load(NODE)),
    }


def read_single_server() -> dict[str, Any]:
    with running(SINGLE) as server:
        return _read_volumes(server)


def read_dumps() -> dict[str, Any]:
    with running(Path("new")) as server:
        _load_dumps(server)
        return _read_volumes(server)


def read_backups() -> dict[str, Any]:
    with source.open_store_archive(STORE, "", KEY_FILE) as opened:
        names = [backup.name for backup in source.backups(opened.archive, "plain")]
        # With `force`, the restore does not probe the addresses of the old nodes.
        options = cluster_restore.ClusterRestoreOptions(Path("restored").absolute(), force=True)
        assert cluster_restore.restore(opened, options, silent).problems == []
    with running(options.data) as server:
        return _read_volumes(server, "/project/.snapshots/first") | {"backups": names}
