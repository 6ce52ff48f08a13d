"""Settings and fixtures for all tests: time limits, default signal handling, tolerance of slow machines, and real clusters."""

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
from jepsen import pods
from tests import groups, random_tests, real_users, selection, skips, time_limits
from tests.kit.needs import require
from tests.kit.real.cluster import DURABILITY, SUITE_SETTINGS, Cluster
from tests.kit.real.pod_traits import CHOICE, Trait
from tests.kit.real.zygote import REAL, zygote
from tests.kit.stores.own_bucket import NO_METADATA, OWN, OwnBucket

#: The time limit of a test that is marked `full` and sets no limit itself. Other tests get the limit in pyproject.toml.
FULL_TIMEOUT_S: Final = 20 * 60

# A shell that starts pytest in the background makes it ignore SIGINT. Every program that a test starts would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # nohup does the same with SIGHUP
    signal.signal(signal.SIGHUP, lambda *_: None)

gc.set_threshold(20_000, 10, 10)

os.environ.update(SUITE_SETTINGS)
if not OWN:  # else the user has decided
    os.environ.update(NO_METADATA)
os.environ.pop("KUBERNETES_SERVICE_HOST", None)  # advice differs in a pod, and the suite may run in one

# Each cluster writes a recovery key that is never deleted, so keep the keys out of the home directory.
_RECOVERY_KEYS: Final = tempfile.TemporaryDirectory(prefix="keel-recovery-")
os.environ["KEELFS_RECOVERY_DIR"] = _RECOVERY_KEYS.name

# A slow Hypothesis example indicates a busy machine rather than a bug. pytest's own time limit catches hangs.
settings.register_profile("patient", settings(), derandomize=False, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("patient")


@pytest.fixture
def privileges(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pretend that process 2 has every capability and that other processes have none, regardless of who runs the tests.

    tests/system/fuse/test_fuse_privileges.py tests the capabilities of real processes.
    """
    monkeypatch.setattr("keelfs.client.files.permission.capabilities_of", lambda pid: -1 if pid == 2 else 0)


@pytest.fixture
def short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten a new leader's grace period in this process. Only for tests whose clients hold no exclusive lease."""
    monkeypatch.setattr("keelfs.metaserver.lease.table.LEASE_S", 0.2)


@pytest.fixture
def deep_recursion() -> Iterator[None]:
    """Pause garbage collection for a test that provokes a RecursionError in this process.

    A collection at the recursion limit would make the finalizers of other tests' garbage fail, and this test with them.
    """
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def real_children(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `-d` and `keelfs up` start the installed program instead of forking the zygote."""
    monkeypatch.setenv(REAL, "1")


@pytest.fixture(scope="module", autouse=True)
def _own_environment() -> Iterator[None]:
    """Restore the environment and reset the cached settings after each file, because a worker runs files in no fixed order."""
    with mock.patch.dict(os.environ):
        yield
    if site := sys.modules.get("keelfs.config.settings"):
        site.override({})


@pytest.fixture(autouse=True)
def _lasting_leases() -> Iterator[None]:
    """Keep a stall of a busy machine from costing this process's clients leases, as their pause or as the leader's work."""
    with (
        mock.patch("keelfs.client.lease.demand.IN_A_ROW_S", 3600),
        mock.patch("keelfs.client.lease.held_directories.IDLE_S", 3600),
        mock.patch("keelfs.metaserver.lease.lessor.SHARE", 1e9),
    ):
        yield


@pytest.fixture(scope="session", autouse=True)
def _unchanged_core_limit() -> Iterator[None]:
    """Protect this process's limit on core dumps.

    Using a volume key would lower the hard limit permanently, and the programs of later tests would inherit it.
    """
    with mock.patch("keelfs.objects.key_source.resource"):
        yield


@pytest.fixture(autouse=True)
def _own_logging() -> Iterator[None]:
    """Reset structlog after each test. If it stayed configured, no record would reach the `caplog` of later tests."""
    yield
    if structlog := sys.modules.get("structlog"):
        structlog.reset_defaults()


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    for plugin in (selection, random_tests, real_users, skips):
        pluginmanager.register(plugin)


def pytest_configure(config: pytest.Config) -> None:
    """Initialize gRPC and then unset its fork variable, so that programs started by tests keep gRPC's fork handlers.

    gRPC's core reads the variable on first use.
    """
    import grpc

    grpc.insecure_channel("127.0.0.1:1").close()
    del os.environ["GRPC_ENABLE_FORK_SUPPORT"]
    config.pluginmanager.register(time_limits)


@pytest.hookimpl(tryfirst=True)  # before -m selects by these marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    selection.mark_unsampled(items)
    selection.deselect(config, items)
    if hasattr(config, "workerinput"):  # this is an xdist worker
        positions = groups.start_positions(map(selection.path_of, items))
        items.sort(key=lambda item: positions[selection.path_of(item)])
    for item in items:
        item.add_marker(pytest.mark.xdist_group(groups.group_of(selection.path_of(item), item.name)))
        if item.get_closest_marker("full") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(FULL_TIMEOUT_S))
        if item.get_closest_marker("leases") and DURABILITY != "async":
            item.add_marker(pytest.mark.skip(reason="needs exclusive leases"))


def pytest_collection_finish() -> None:
    """Exclude modules and test items from garbage collection.

    They live until the end of the run, and scanning them for cycles would take a tenth of the tests' time.
    """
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
    """A private folder for one test, below `scratch`."""
    return Path(tempfile.mkdtemp(dir=scratch))


@pytest.fixture(scope="module")
def module_home(scratch: Path) -> Path:
    """A folder below `scratch` that the tests of a module share."""
    return Path(tempfile.mkdtemp(dir=scratch))


@pytest.fixture(scope="session")
def moto(scratch: Path) -> Iterator[int]:
    """The port of an S3 server that all tests share; each takes a bucket of its own."""
    from tests.kit.stores.object_servers import Processes, start_moto  # boto3 is slow to import

    with Processes(Path(tempfile.mkdtemp(dir=scratch))) as servers:
        yield start_moto(servers)


@pytest.fixture(scope="session")
def emulators(scratch: Path) -> Iterator[object]:
    """The emulators of the three clouds. A test that uses them needs the marks in tests/kit/stores/emulators.py."""
    from tests.kit.stores.emulators import Emulators

    if OWN:  # `python -m tests.bucket` selects only the cases for the user's bucket
        yield OwnBucket()
        return
    with Emulators(Path(tempfile.mkdtemp(dir=scratch))) as running:
        yield running


@pytest.fixture(scope="module")
def cluster(scratch: Path) -> Iterator[Cluster]:
    """One server with a volume in a file:// store, mounted once; shared by the tests of a module."""
    require("fuse")
    with Cluster(Path(tempfile.mkdtemp(dir=scratch))) as running:
        running.start()
        if Trait.TOKEN in CHOICE.allowed:
            running.confine()
        running.mount("mnt")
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
    if real_users.is_for_colleague(request.node):
        pods.share(folder)
    yield folder
    subprocess.run(["rm", "-rf", str(folder)], check=True)


@pytest.fixture(scope="session", autouse=True)
def ports_of_this_worker() -> None:
    """Give each xdist worker its own port range. Otherwise two could pick the same free port before either has bound it."""
    from keelfs.admin.node import free_ports

    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    share = max(len(free_ports.PORTS) // int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")), 1500)
    start = worker * share % (len(free_ports.PORTS) - share + 1)
    free_ports.PORTS = free_ports.PORTS[start : start + share]
