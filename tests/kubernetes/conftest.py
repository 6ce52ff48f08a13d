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

_CLUSTERS: list[Kubernetes] = []  # that run now


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent) and not any(map(item.get_closest_marker, ("full", "timeout"))):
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
    """This machine can run the programs of a cluster."""
    require(*programs.NEEDS)


@pytest.fixture(scope="session")
def machine() -> None:
    """It can also build the images."""
    require(*programs.NEEDS, "buildah", "mmdebstrap")


@pytest.fixture(scope="package")
def kubernetes(machine: None) -> Iterator[Kubernetes]:
    """The shared cluster. A test leaves it as it has found it. KEELFS_TEST_CLUSTER names one that runs already."""
    yield from _kept_or_new()


@pytest.fixture(scope="module")
def module_kubernetes(machine: None) -> Iterator[Kubernetes]:
    """The same for one module, whose tests may change it for good."""
    yield from _kept_or_new()


@pytest.fixture
def own_kubernetes(machine: None) -> Iterator[Kubernetes]:
    """A new cluster without KeelFS, for one test. `Release(own_kubernetes).install()` installs the chart."""
    with running() as cluster:
        yield from _reported(cluster)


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
    made = kubernetes.new_namespace()
    yield made
    made.delete("namespace", made.name, wait=False)


def _kept_or_new() -> Iterator[Kubernetes]:
    if kept := os.environ.get("KEELFS_TEST_CLUSTER"):
        yield from _reported(Kubernetes(Path(kept)))
    else:
        with running() as cluster:
            yield from _reported(cluster)


def _reported(cluster: Kubernetes) -> Iterator[Kubernetes]:
    _CLUSTERS.append(cluster)
    yield cluster
    _CLUSTERS.remove(cluster)
