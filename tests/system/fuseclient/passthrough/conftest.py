"""One server, a plain mount, and a mount of a snapshot with passthrough and takeover."""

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
from tests.kit.syscalls import copy_file_range

_MODELS = 24  # each test takes one
_DATA = os.urandom(SIZE)
_numbers = itertools.count()


@dataclass(frozen=True)
class Model:
    """A file on the passthrough mount, and its contents. `cleanup` is closed after the test."""

    mount: Held
    here: Path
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
        (models := running.start_mounted() / "models").mkdir()
        (models / "model").write_bytes(_DATA)
        for suffix in ("idle", *range(_MODELS)):
            with (models / "model").open("rb") as source, (models / f"model-{suffix}").open("wb") as target:
                assert copy_file_range(source.fileno(), target.fileno(), SIZE) == SIZE
        running.keelfs("snapshot", "create", models, "v1")
        yield running


@pytest.fixture(scope="session")
def snapshot(cluster: Cluster) -> str:
    """The URL of the snapshot, whose files are model-0, model-1 and so on."""
    return f"{cluster.url}/models@v1"


@pytest.fixture(scope="session")
def fast(cluster: Cluster, snapshot: str) -> Iterator[Held]:
    mount = Held(cluster, "fast")
    with mounted(mount, "--passthrough", "1G", url=snapshot):
        yield mount


@pytest.fixture
def model(fast: Held) -> Iterator[Model]:
    with contextlib.ExitStack() as cleanup:
        yield Model(fast, fast.path / f"model-{next(_numbers)}", _DATA, cleanup)
