"""For every test: time limits, signals as a program expects them, patience with slow machines; and real processes."""

from __future__ import annotations

import gc
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from unittest import mock

import pytest
from hypothesis import HealthCheck, settings

# gRPC's fork handlers start threads in every child while any channel or server is alive, even one that an earlier test left as
# garbage. A child with threads cannot enter a new user namespace. gRPC reads this when the imports below load it.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

import keelfs.metaserver  # noqa: F401  # first, because it sets gRPC up as in a server or a command
from tests import groups, random_tests, selection, skips, time_limits
from tests.kit.needs import require
from tests.kit.real.cluster import DURABILITY, SUITE_SETTINGS, Cluster
from tests.kit.real.zygote import REAL, zygote

#: The time limit of a test that is marked `full` and names none. The others have the one of pyproject.toml.
FULL_TIMEOUT_S: Final = 20 * 60

# A shell that starts pytest in the background has it ignore SIGINT, and so would every program that a test starts.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # the same under nohup
    signal.signal(signal.SIGHUP, lambda *_: None)

gc.set_threshold(20_000, 10, 10)

os.environ.update(SUITE_SETTINGS)

# Each cluster has a recovery key, and nothing ever deletes one from the home directory.
_RECOVERY_KEYS: Final = tempfile.TemporaryDirectory(prefix="keel-recovery-")
os.environ["KEELFS_RECOVERY_DIR"] = _RECOVERY_KEYS.name

# An example that takes long says something of the machine, not of the code: pytest's own limit is for what never ends.
settings.register_profile("patient", settings(), derandomize=False, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("patient")


@pytest.fixture
def privileges(monkeypatch: pytest.MonkeyPatch) -> None:
    """Process 2 has every capability and no other one has any, whoever runs the tests. Real processes are asked in
    tests/system/fuse/test_fuse_privileges.py."""
    monkeypatch.setattr("keelfs.client.files.permission.capabilities_of", lambda pid: -1 if pid == 2 else 0)


@pytest.fixture
def short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new leader in this process hardly waits for earlier sessions. Only for tests whose clients hold no exclusive lease."""
    monkeypatch.setattr("keelfs.metaserver.lease.table.LEASE_S", 0.2)


@pytest.fixture
def real_children(monkeypatch: pytest.MonkeyPatch) -> None:
    """`-d` and `keelfs up` start the installed program, not a fork of the zygote."""
    monkeypatch.setenv(REAL, "1")


@pytest.fixture(scope="module", autouse=True)
def _own_environment() -> Iterator[None]:
    """A worker runs files in no fixed order, so one file's variables must not reach the next, even through cached settings."""
    with mock.patch.dict(os.environ):
        yield
    if site := sys.modules.get("keelfs.config.settings"):
        site.override({})


@pytest.fixture(autouse=True)
def _lasting_leases() -> Iterator[None]:
    """A stall of a busy machine must not make a client in this process return its leases as idle."""
    with mock.patch("keelfs.client.lease.held_directories.IDLE_S", 3600):
        yield


@pytest.fixture(scope="session", autouse=True)
def _unchanged_core_limit() -> Iterator[None]:
    """Using a key in this process would lower its hard limit for good, and with it that of the programs of later tests."""
    with mock.patch("keelfs.objects.key_source.resource"):
        yield


@pytest.fixture(autouse=True)
def _own_logging() -> Iterator[None]:
    """Once a test has configured structlog, no record reaches the `caplog` of later tests."""
    yield
    if structlog := sys.modules.get("structlog"):
        structlog.reset_defaults()


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    for plugin in (selection, random_tests, skips):
        pluginmanager.register(plugin)


def pytest_configure(config: pytest.Config) -> None:
    """The programs that the tests start keep gRPC's fork handlers. Its core reads the variable at the first use."""
    import grpc

    grpc.insecure_channel("127.0.0.1:1").close()
    del os.environ["GRPC_ENABLE_FORK_SUPPORT"]
    config.pluginmanager.register(time_limits)


@pytest.hookimpl(tryfirst=True)  # before -m selects by these marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    selection.mark_unsampled(items)
    selection.deselect(config, items)
    if hasattr(config, "workerinput"):  # of xdist
        places = groups.places_of(map(selection.path_of, items))
        items.sort(key=lambda item: places[selection.path_of(item)])
    for item in items:
        item.add_marker(pytest.mark.xdist_group(groups.group_of(selection.path_of(item), item.name)))
        if item.get_closest_marker("full") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(FULL_TIMEOUT_S))
        if item.get_closest_marker("leases") and DURABILITY != "async":
            item.add_marker(pytest.mark.skip(reason="needs exclusive leases"))


def pytest_collection_finish() -> None:
    """Modules and test items stay to the end. Searching them for cycles took a tenth of the tests' time."""
    gc.collect()
    gc.freeze()


def pytest_unconfigure() -> None:
    if zygote.cache_info().currsize:
        zygote().close()
    _RECOVERY_KEYS.cleanup()


@pytest.fixture(scope="session")
def scratch() -> Iterator[Path]:
    """A short path on a local disk: /tmp may be in memory, and pytest's paths are long."""
    base = os.environ.get("KEELFS_TEST_DIR", "/var/tmp")
    with tempfile.TemporaryDirectory(prefix="keel-", dir=base) as folder:
        os.chmod(folder, 0o755)  # other users walk through it in the permission tests
        yield Path(folder)


@pytest.fixture
def home(scratch: Path) -> Path:
    """A folder of one test's own on that disk."""
    return Path(tempfile.mkdtemp(dir=scratch))


@pytest.fixture(scope="module")
def module_home(scratch: Path) -> Path:
    """A folder there that the tests of a module share."""
    return Path(tempfile.mkdtemp(dir=scratch))


@pytest.fixture(scope="session")
def moto(scratch: Path) -> Iterator[int]:
    """The port of an S3 server that all tests share; each takes a bucket of its own."""
    from tests.kit.stores.object_servers import Processes, start_moto  # boto3 is slow to import

    with Processes(Path(tempfile.mkdtemp(dir=scratch))) as servers:
        yield start_moto(servers)


@pytest.fixture(scope="session")
def emulators(scratch: Path) -> Iterator[object]:
    """Those of the three clouds. A test that uses them has the marks in tests/kit/stores/emulators.py."""
    from tests.kit.stores.emulators import Emulators

    with Emulators(Path(tempfile.mkdtemp(dir=scratch))) as running:
        yield running


@pytest.fixture(scope="module")
def cluster(scratch: Path) -> Iterator[Cluster]:
    """One server with a volume in a file:// store, mounted once; shared by the tests of a module."""
    with Cluster(Path(tempfile.mkdtemp(dir=scratch))) as running:
        running.start_mounted()
        yield running


@pytest.fixture(scope="module")
def synchronous(scratch: Path) -> Iterator[Cluster]:
    """Like `cluster`, with a volume that imposes `sync`."""
    require("fuse")
    with Cluster(Path(tempfile.mkdtemp(dir=scratch))) as running:
        running.start("--durability", "sync")
        running.mount("mnt")
        yield running


@pytest.fixture
def here(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Path]:
    """A fresh directory on the mount."""
    name = "".join(c if c.isalnum() else "-" for c in request.node.name)[:80]
    folder = cluster.mountpoint / name
    folder.mkdir()
    yield folder
    subprocess.run(["rm", "-rf", str(folder)], check=True)


@pytest.fixture(scope="session", autouse=True)
def ports_of_this_worker() -> None:
    """Two workers could otherwise find the same port free, before either has started its server."""
    from keelfs.admin.node import free_ports

    number = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    share = max(len(free_ports.PORTS) // int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")), 1500)
    start = number * share % (len(free_ports.PORTS) - share + 1)
    free_ports.PORTS = free_ports.PORTS[start : start + share]
