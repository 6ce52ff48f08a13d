"""One cluster with a mount, and gateways whose key `team` has a grant for one directory only."""

from __future__ import annotations

import itertools
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keelfs.tls import certificates
from tests.kit.real.cluster import Cluster
from tests.kit.real.gateways import Gateway, Keys

_NUMBERS = itertools.count(1)


@pytest.fixture(scope="session")
def keys(scratch: Path) -> Iterator[Keys]:
    with Cluster(Path(tempfile.mkdtemp(dir=scratch))) as cluster:
        (cluster.start_mounted() / "team").mkdir()
        access_keys = Keys(cluster)
        access_keys.grant("team", "team")
        yield access_keys


@pytest.fixture(scope="session")
def gateway(keys: Keys) -> Iterator[Gateway]:
    with Gateway(keys) as running:
        yield running


@pytest.fixture(scope="session")
def secure(keys: Keys) -> Iterator[Gateway]:
    """A second S3 gateway. Over HTTPS, boto3 sends aws-chunked bodies."""
    certs = keys.cluster.home / "https"
    certificates.make_ca(certs)
    certificates.make_node(certs, "gateway", ["127.0.0.1"])
    with Gateway(keys, certs=certs) as running:
        yield running


@pytest.fixture(scope="session")
def s3(gateway: Gateway) -> Any:
    return gateway.client()


@pytest.fixture
def folder(keys: Keys) -> Path:
    """A new bucket, on the mount."""
    path = keys.cluster.mountpoint / "team" / f"bucket-{next(_NUMBERS)}"
    path.mkdir()
    return path


@pytest.fixture
def bucket(folder: Path) -> str:
    return folder.name
