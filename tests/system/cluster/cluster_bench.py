"""Helpers for tests that damage or attack one node of a real cluster while a client keeps working.

The client is a MetaClient in its own thread. It creates directories one after another and records which were acknowledged. Any
error that reaches it fails the test.
"""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
import threading
from collections.abc import Coroutine
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from keelfs.admin.node import joining
from keelfs.client.attr import Attr
from keelfs.protos import meta_pb2 as pb
from tests.kit.real.cluster import Cluster, connect, keelfs
from tests.kit.waiting import let_pass_async, wait_for

ROOT: Final = pb.Cred(uid=0, gid=0, skip_checks=True)
PAUSE_S: Final = 0.01  # between changes, because the machine is shared


class Worker:
    """The background client. `acknowledged` lists the names that the cluster has confirmed, which are checked on exit."""

    def __init__(self, cluster: Cluster, prefix: str = "w") -> None:
        self._cluster = cluster
        self._prefix = prefix
        self._stop = threading.Event()
        self.acknowledged: list[bytes] = []
        self.errors: list[BaseException] = []
        self._thread = threading.Thread(target=self._run, name="worker")

    def _run(self) -> None:
        try:
            asyncio.run(self._work())
        except BaseException as error:
            self.errors.append(error)

    async def _work(self) -> None:
        client = await connect(self._cluster.url)
        number = 0
        while not self._stop.is_set():
            name = f"{self._prefix}{number}".encode()
            await client.change(mkdir(client.root, name))  # a duplicate would fail with EEXIST
            self.acknowledged.append(name)
            number += 1
            await let_pass_async(PAUSE_S, "a light load")
        await client.close()

    def wait_for_progress(self, count: int = 10) -> None:
        """Wait until `count` more changes have been acknowledged."""
        goal = len(self.acknowledged) + count
        wait_for(lambda: len(self.acknowledged) >= goal or self.errors, f"{count} more changes")
        assert not self.errors, self.errors

    def check(self) -> None:
        """Stop the client, and assert that it got no error, that no acknowledged change is lost, and that all nodes agree."""
        self._stop.set()
        self._thread.join(60)
        assert not self.errors, self.errors
        names = run(names_in_root(self._cluster))
        missing = [name for name in self.acknowledged if name not in names]
        assert not missing, f"{len(missing)} of {len(self.acknowledged)} acknowledged changes are gone: {missing[:5]!r}"
        self._cluster.same_state()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        if kind is None:
            self.check()
        self._stop.set()
        self._thread.join(60)


def run(body: Coroutine[Any, Any, Any]) -> Any:
    """Run a client coroutine on a new event loop, and return its result."""
    return asyncio.run(body)


def mkdir(parent: int, name: bytes) -> pb.Request:
    return pb.Request(mkdir=pb.MkDir(parent=parent, name=name, mode=0o755, cred=ROOT))


async def names_in_root(cluster: Cluster) -> set[bytes]:
    client = await connect(cluster.url)
    names: set[bytes] = set()
    after, eof = 0, False
    while not eof:
        page = await client.read(pb.Request(readdir=pb.ReadDir(ino=client.root, after=after, limit=1000, cred=ROOT)))
        names.update(entry.name for entry in page.entries)
        eof = page.eof
        after = page.entries[-1].cookie if page.entries else after
    await client.close()
    return names


def ino_of(response: pb.Response) -> int:
    return Attr(response.attr).ino


async def add_bulk(cluster: Cluster, name: bytes, count: int, value: bytes) -> None:
    """Create the directory `name` with `count` subdirectories, each with an extended attribute that holds `value`."""
    client = await connect(cluster.url)
    top = ino_of(await client.change(mkdir(client.root, name)))
    replies = await asyncio.gather(*(client.change(mkdir(top, b"%d" % number)) for number in range(count)))
    for answer in replies:
        change = pb.SetXattr(ino=ino_of(answer), name=b"user.bulk", value=value, cred=ROOT)
        await client.change(pb.Request(setxattr=change))
    await client.close()


# -- nodes -----------------------------------------------------------------------------------------------------------------


def checkpoint(cluster: Cluster, name: str) -> int:
    with cluster.admin(name) as client:
        return client.checkpoint()


def index_of(cluster: Cluster, name: str) -> int:
    with cluster.admin(name) as client:
        return client.status().index_applied


def replace(cluster: Cluster, name: str) -> None:
    """Replace a node as an operator would: stop it, remove it, add it with an empty data directory, and promote it."""
    cluster.nodes[name].stop()
    data, settings = cluster.data(name), cluster.plan.settings(cluster.place(name))
    shutil.rmtree(data, ignore_errors=True)
    with cluster.admin() as client:
        if joining.find(client.members(), name) is not None:
            client.remove_member(name)
        joining.add(client, data, settings)
        cluster.nodes[name].start()
        joining.promote(client, name, 60.0)
    cluster.healthy()


def refused_start(cluster: Cluster, name: str) -> str:
    """Start a node that must refuse to start, with exit code 5 and no traceback. Return its output joined into one line."""
    process = keelfs("server", "--data", cluster.data(name), *cluster.options, check=False)
    return one_line(process)


def one_line(process: subprocess.CompletedProcess[str], code: int = 5) -> str:
    output = " ".join((process.stdout + process.stderr).split())
    assert process.returncode == code, f"exit code {process.returncode}: {output[-2000:]}"
    assert "Traceback" not in output, output
    return output


class Log:
    """The part of a node's log that is written after this object was created."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.path: Path = cluster.home / f"{name}.log"
        self._start = self.path.stat().st_size if self.path.exists() else 0

    @property
    def text(self) -> str:
        with self.path.open("rb") as file:
            file.seek(self._start)
            return file.read().decode("utf-8", "replace")

    def wait_for_text(self, pattern: str) -> None:
        """Wait until the log matches `pattern`."""
        wait_for(lambda: re.search(pattern, self.text), f"{pattern!r} in {self.path.name}:\n{self.text[-1500:]}")

    @property
    def bytes(self) -> int:
        return self.path.stat().st_size - self._start
