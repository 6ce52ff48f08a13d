"""An S3 server behind a gate: moto, and MinIO in `make test-full`."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.kit.real import programs
from tests.kit.stores.gate import Gate
from tests.kit.stores.lake import Lake
from tests.kit.stores.object_servers import CREDENTIALS, KEY, SECRET, Processes, free_port


@pytest.fixture(scope="session", params=["moto", pytest.param("minio", marks=pytest.mark.full)])
def server(scratch: Path, request: pytest.FixtureRequest) -> Iterator[int]:
    """The port of the S3 server."""
    if request.param == "moto":
        yield request.getfixturevalue("moto")
        return
    with Processes(Path(tempfile.mkdtemp(dir=scratch))) as servers:
        programs.install()
        port, keys = free_port(), (f"MINIO_ROOT_USER={KEY}", f"MINIO_ROOT_PASSWORD={SECRET}", "MINIO_BROWSER=off")
        servers.spawn(
            "env", *keys, f"{programs.PREFIX}/bin/minio", "server", f"{servers.folder}/data", f"--address=127.0.0.1:{port}"
        )
        servers.wait_for_port(port)
        yield port


@pytest.fixture
def gate(server: int) -> Iterator[Gate]:
    with Gate(server).running() as running:
        yield running


@pytest.fixture
def lake(server: int, gate: Gate, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lake]:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    with closing(Lake(server, gate.port)) as bucket:
        yield bucket
