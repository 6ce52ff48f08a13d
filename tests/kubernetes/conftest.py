"""One real cluster for all tests of this folder: see docs/internals/testing.md."""

from __future__ import annotations

import os
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from tests.kit.needs import require
from tests.kit.real import programs
from tests.kubernetes.harness.cluster import Kubernetes, running
from tests.kubernetes.harness.namespace import Namespace
from tests.kubernetes.harness.release import Release
from tests.kubernetes.harness.report import describe

_CLUSTERS: list[Kubernetes] = []  # the clusters that are running


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    own_files = set(Path(__file__).parent.rglob("test_*.py"))  # `is_relative_to` would take a second for all items
    for item in items:
        if item.path in own_files and not any(map(item.get_closest_marker, ("full", "timeout"))):
            item.add_marker(pytest.mark.timeout(900))  # the first test also installs the programs and starts the cluster
        if "machine" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.deployment)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and _CLUSTERS:
        report.sections.append(("the cluster", describe(_CLUSTERS[-1])))
    return report


@pytest.fixture(scope="session")
def tools() -> None:
    """Skip the test unless this machine can run the programs of a cluster."""
    require(*programs.NEEDS)


@pytest.fixture(scope="session")
def machine() -> None:
    """Skip the test unless this machine can run a cluster and build its images."""
    require(*programs.NEEDS, "buildah", "mmdebstrap")


@pytest.fixture(scope="package")
def kubernetes(machine: None) -> Iterator[Kubernetes]:
    """The shared cluster, which each test must leave as it found it. KEELFS_TEST_CLUSTER selects an already running one."""
    yield from _existing_or_new()


@pytest.fixture(scope="module")
def module_kubernetes(machine: None) -> Iterator[Kubernetes]:
    """Like `kubernetes`, but for one module, whose tests may change the cluster permanently."""
    yield from _existing_or_new()


@pytest.fixture
def own_kubernetes(machine: None) -> Iterator[Kubernetes]:
    """A new cluster without KeelFS, for one test. `Release(own_kubernetes).install()` installs the chart."""
    # Unlike the shared cluster's, its CA passes Python's strict checks. The code of 0.4.0 does not turn them off.
    with running(ca_has_key_usage=True) as cluster:
        yield from _described_on_failure(cluster)


@pytest.fixture(scope="package")
def release(kubernetes: Kubernetes) -> Release:
    """KeelFS in the shared cluster: three metadata pods, the driver, and the StorageClass `keelfs`."""
    installed = Release(kubernetes)
    if not installed.namespace.get("statefulset", "keelfs-meta"):
        installed.install()
    return installed


@pytest.fixture
def namespace(kubernetes: Kubernetes) -> Iterator[Namespace]:
    """A new namespace in the shared cluster. It is deleted afterwards, in the background."""
    new_namespace = kubernetes.new_namespace()
    yield new_namespace
    new_namespace.delete("namespace", new_namespace.name, wait=False)


def _existing_or_new() -> Iterator[Kubernetes]:
    if directory := os.environ.get("KEELFS_TEST_CLUSTER"):
        yield from _described_on_failure(Kubernetes(Path(directory)))
    else:
        with running() as cluster:
            yield from _described_on_failure(cluster)


def _described_on_failure(cluster: Kubernetes) -> Iterator[Kubernetes]:
    _CLUSTERS.append(cluster)
    yield cluster
    _CLUSTERS.remove(cluster)
