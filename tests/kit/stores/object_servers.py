"""Object stores for tests (a folder, moto and radosgw), with direct access that bypasses KeelFS.

The servers run in their own processes, so that they do not share an interpreter with the test.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import subprocess
import sys
import uuid
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, Self

import boto3
from botocore.config import Config

from keelfs.admin.node.free_ports import free_ports
from tests.kit.waiting import wait_for

if TYPE_CHECKING:
    from collections.abc import Mapping
    from types import TracebackType

    from mypy_boto3_s3 import S3Client

KEY, SECRET = "keelfs-test", "keelfs-test-secret"
CREDENTIALS = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_EC2_METADATA_DISABLED": "true"}


class Store(Protocol):
    """A store as a test sees it: keys are as in docs/internals/objects.md."""

    url: str
    env: Mapping[str, str]

    def keys(self) -> dict[str, int]:
        """Every object of the volume 'test' and its size."""

    def get(self, key: str) -> bytes: ...

    def put(self, key: str, data: bytes) -> None: ...

    def delete(self, key: str) -> None: ...


class Folder:
    """A `file://` store."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.url = f"file://{root}"
        self.env: Mapping[str, str] = {}

    def keys(self) -> dict[str, int]:
        sizes = {}
        for folder, _, names in os.walk(self._root / "test"):  # Path.rglob raises if a directory is removed meanwhile
            for path in (Path(folder, name) for name in names):
                with contextlib.suppress(FileNotFoundError):  # it was deleted meanwhile
                    sizes[path.relative_to(self._root).as_posix()] = path.stat().st_size
        return sizes

    def get(self, key: str) -> bytes:
        return (self._root / key).read_bytes()

    def put(self, key: str, data: bytes) -> None:
        # Write a temporary file and rename it, so that no reader sees a partial object.
        (self._root / "put").write_bytes(data)
        os.rename(self._root / "put", self._root / key)

    def delete(self, key: str) -> None:
        (self._root / key).unlink()


def s3_client(port: int) -> S3Client:
    """Return a client for the server at this port, with the tests' keys. The caller must close it."""
    config = Config(
        s3={"addressing_style": "path"},
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
    )
    return _session().client("s3", endpoint_url=f"http://127.0.0.1:{port}", config=config)


@functools.cache
def _session() -> boto3.Session:
    """Return a shared session. Each new one would parse S3's API description again, which takes longer than most tests."""
    return boto3.Session(KEY, SECRET, region_name="us-east-1")


class Bucket:
    """An `s3://` store in a new bucket. If `through` is set, the URL for KeelFS uses that port instead of the server's."""

    def __init__(self, port: int, through: int = 0) -> None:
        self._name = f"keelfs-{uuid.uuid4().hex[:12]}"
        self._s3 = s3_client(port)
        self._s3.create_bucket(Bucket=self._name)
        self.url = f"s3://{self._name}/some/prefix?endpoint=http://127.0.0.1:{through or port}"
        self.env: Mapping[str, str] = CREDENTIALS

    def keys(self) -> dict[str, int]:
        pages = self._s3.get_paginator("list_objects_v2").paginate(Bucket=self._name, Prefix="some/prefix/test/")
        return {item["Key"].removeprefix("some/prefix/"): item["Size"] for page in pages for item in page.get("Contents", ())}

    def get(self, key: str) -> bytes:
        with contextlib.closing(self._s3.get_object(Bucket=self._name, Key=f"some/prefix/{key}")["Body"]) as body:
            return body.read()

    def put(self, key: str, data: bytes) -> None:
        self._s3.put_object(Bucket=self._name, Key=f"some/prefix/{key}", Body=data)

    def delete(self, key: str) -> None:
        self._s3.delete_object(Bucket=self._name, Key=f"some/prefix/{key}")

    def close(self) -> None:
        self._s3.close()


def free_port() -> int:
    return free_ports(1, 1)[0]


def is_listening(port: int) -> bool:
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=5):
            return True
    except OSError:
        return False


class Processes:
    """A group of server processes, which are killed in the reverse order of their start."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._running: list[subprocess.Popen[bytes]] = []

    def spawn(self, *command: str) -> None:
        with open(self.folder / f"{Path(command[0]).name}.out", "ab") as log:
            self._running.append(
                subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
            )

    def call(self, *command: str) -> str:
        """Run a command that must succeed, and return its output."""
        process = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
        assert process.returncode == 0, f"{command}: {process.stderr[-2000:]}"
        return process.stdout

    def wait_for_port(self, port: int) -> None:
        """Wait until the most recently spawned server accepts connections on `port`."""
        wait_for(lambda: is_listening(port) or self._running[-1].poll() is not None, f"{self._running[-1].args!r} to answer")
        assert self._running[-1].poll() is None, f"{self._running[-1].args!r} ended; its output is in {self.folder}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        for process in reversed(self._running):
            process.kill()
            process.wait()


def start_moto(servers: Processes) -> int:
    """Start moto's S3 server, and return its port."""
    port = free_port()
    servers.spawn(sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port))
    servers.wait_for_port(port)
    return port


RADOS_PROGRAMS = ("radosgw", "radosgw-admin", "ceph-mon", "ceph-osd", "ceph", "ceph-authtool", "monmaptool")


_CEPH_CONF = """[global]
fsid = {fsid}
mon host = [v2:127.0.0.1:{v2},v1:127.0.0.1:{v1}]
public network = 127.0.0.0/8
run dir = {folder}
admin socket = {folder}/$name.asok
log file = {folder}/$name.log
keyring = {folder}/keyring
mon data = {folder}/mon
osd data = {folder}/osd
rgw data = {folder}/rgw
osd objectstore = memstore
memstore device bytes = 2147483648
osd pool default size = 1
osd pool default min size = 1
osd pool default pg num = 8
osd crush chooseleaf type = 0
osd class load list = *
osd class default list = *
mon allow pool size one = true
mon max pg per osd = 2000
"""


def start_radosgw(servers: Processes) -> int:
    """Start a Ceph monitor, an in-memory OSD and a gateway that checks signatures. Returns the gateway's port."""
    folder, fsid, v1, v2, port = servers.folder, str(uuid.uuid4()), free_port(), free_port(), free_port()
    for name in ("mon", "osd", "rgw"):
        (folder / name).mkdir()
    conf, keyring = f"{folder}/ceph.conf", f"{folder}/keyring"
    Path(conf).write_text(_CEPH_CONF.format(fsid=fsid, v1=v1, v2=v2, folder=folder))
    call, spawn = servers.call, servers.spawn
    call("ceph-authtool", "--create-keyring", keyring, "--gen-key", "-n", "mon.", "--cap", "mon", "allow *")
    all_caps = ("--cap", "mon", "allow *", "--cap", "osd", "allow *", "--cap", "mgr", "allow *")
    call("ceph-authtool", keyring, "--gen-key", "-n", "client.admin", *all_caps)
    monitor = f"[v2:127.0.0.1:{v2},v1:127.0.0.1:{v1}]"
    call("monmaptool", "--create", "--addv", "a", monitor, "--fsid", fsid, f"{folder}/monmap")
    call("ceph-mon", "-c", conf, "-i", "a", "--mkfs", "--monmap", f"{folder}/monmap", "--keyring", keyring)
    spawn("ceph-mon", "-c", conf, "-i", "a", "-f")
    servers.wait_for_port(v2)
    osd = str(uuid.uuid4())
    call("ceph", "-c", conf, "osd", "new", osd)
    key = call("ceph", "-c", conf, "auth", "get-or-create", "osd.0", "mon", "allow profile osd", "osd", "allow *")
    with open(keyring, "a") as file:
        file.write(key)
    call("ceph-osd", "-c", conf, "-i", "0", "--mkfs", "--osd-uuid", osd, "--keyring", keyring)
    spawn("ceph-osd", "-c", conf, "-i", "0", "-f")
    user = ("--uid", "keelfs", "--display-name", "KeelFS", "--access-key", KEY, "--secret", SECRET)
    call("radosgw-admin", "-c", conf, "user", "create", *user)
    spawn("radosgw", "-c", conf, "-n", "client.admin", f"--rgw-frontends=beast endpoint=127.0.0.1:{port}", "-f")
    servers.wait_for_port(port)
    return port
