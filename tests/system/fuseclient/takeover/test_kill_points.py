"""A worker dies at each step of a system call, and its successor at a step of its recovery. No program notices."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kit.budget import Budget
from tests.kit.real.cluster import Cluster
from tests.kit.real.held_mounts import Mortal, mounted, require_clean
from tests.kit.waiting import wait_for
from tests.system.fuseclient.takeover.kill_points import (
    CASES,
    Case,
    append,
    batch,
    close_locked,
    die_at_steps,
    exchange_names,
    refused_batch,
)

pytestmark = pytest.mark.full


def stream(here: Path, there: Path) -> Iterator[None]:
    """Write enough tiny files to fill several batches and packs."""
    files = {str(number): random.Random(number).randbytes(4096) for number in range(700)}
    yield
    for name, data in files.items():
        (here / name).write_bytes(data)
    contents = {path.name: path.read_bytes() for path in there.iterdir()}
    yield
    assert contents == files


@pytest.fixture(scope="module", params=["async", "sync"])
def mortal(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Mortal]:
    mount = Mortal(cluster, request.param)
    with mounted(mount, "-o", request.param):
        yield mount
    require_clean(cluster)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.__name__)
def test_calls_survive_a_worker_crash_at_every_sixth_step(mortal: Mortal, case: Case) -> None:
    die_at_steps(mortal, case, itertools.count(1 + CASES.index(case) % 6, 6), twice=False)


@pytest.mark.parametrize("twice", [False, True], ids=["once", "twice"])
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.__name__)
@pytest.mark.rotating(11)
def test_calls_survive_a_worker_crash_at_every_step(mortal: Mortal, case: Case, twice: bool) -> None:
    die_at_steps(mortal, case, itertools.count(1), twice=twice)


@pytest.mark.parametrize("case", [batch, refused_batch], ids=lambda case: case.__name__)
@pytest.mark.rotating(4)
def test_a_batch_survives_a_worker_crash_at_every_step(mortal: Mortal, case: Case) -> None:
    die_at_steps(mortal, case, itertools.count(1), twice=False)


@pytest.mark.budget(full_s=10)
def test_a_stream_of_tiny_files_survives_worker_crashes(cluster: Cluster, budget: Budget) -> None:
    with mounted(mount := Mortal(cluster, "stream")):
        for seed in budget.seeds():
            die_at_steps(mount, stream, itertools.count(random.Random(seed).randint(1, 5000), 5000), twice=True)
    require_clean(cluster)


def test_calls_at_a_mirror_survive_worker_crashes(cluster: Cluster) -> None:
    with cluster.mirror("site") as mirror:
        mirror.server.start()
        wait_for(lambda: not mirror.keelfs("volume", "show", mirror.url, check=False).returncode, "the mirror", every_s=0.2)
        with mounted(mount := Mortal(cluster, "mirrored"), url=mirror.url):
            for case in (exchange_names, append, close_locked):
                die_at_steps(mount, case, itertools.count(1, 2), twice=False)
