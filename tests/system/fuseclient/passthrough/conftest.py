"""One server, a mount with passthrough and takeover, and a plain mount that makes the changes elsewhere."""

from __future__ import annotations

import contextlib
import itertools
import os
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.kit.real.backed import SIZE, open_backed, require_kernel
from tests.kit.real.cluster import Cluster
from tests.kit.real.held_mounts import Held, mounted

_numbers = itertools.count()


@dataclass(frozen=True)
class Model:
    """A file's paths on the passthrough mount (`here`) and on the plain mount (`there`), and its initial contents.

    `cleanup` is closed after the test.
    """

    mount: Held
    here: Path
    there: Path
    data: bytes
    cleanup: contextlib.ExitStack

    def open(self, flags: int) -> int:
        fd = os.open(self.here, flags)
        self.cleanup.callback(os.close, fd)
        return fd

    def backed(self) -> int:
        """Open the file with passthrough, and return a descriptor that is closed after the test."""
        fd = open_backed(self.mount.path, self.here)
        self.cleanup.callback(os.close, fd)
        return fd


@pytest.fixture(scope="session")
def cluster(scratch: Path) -> Iterator[Cluster]:
    require_kernel()
    with Cluster(Path(tempfile.mkdtemp(dir=scratch)), options=("--session-ttl", "120s")) as running:
        running.start_mounted()
        yield running


@pytest.fixture(scope="session")
def fast(cluster: Cluster) -> Iterator[Held]:
    mount = Held(cluster, "fast")
    with mounted(mount, "--passthrough", "1G"):
        yield mount


@pytest.fixture
def model(cluster: Cluster, fast: Held) -> Iterator[Model]:
    name, data = f"model-{next(_numbers)}", os.urandom(SIZE)
    (cluster.mountpoint / name).write_bytes(data)
    with contextlib.ExitStack() as cleanup:
        yield Model(fast, fast.path / name, cluster.mountpoint / name, data, cleanup)
