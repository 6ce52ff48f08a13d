"""`make ecosystem`: the large libraries by URL in a container, beside a mount; and a tiny run of the benchmark."""

from __future__ import annotations

import subprocess

import pytest

from tests.kit.examples.blocks import blocks_of
from tests.kit.real import programs
from tests.system.ecosystem.container import GUIDE, PYTHON, ROOT


@pytest.mark.parametrize(
    "library", ["pandas", "polars", "zarr", "datasets", "safetensors-torch", "loader-fork", "loader-forkserver", "loader-spawn"]
)
def test_a_library_reads_and_writes_the_same_data_by_url_and_by_mount(team, library):
    team.exchange(library)


@pytest.mark.examples(page=GUIDE)
def test_the_examples_in_the_ecosystem_guide_work_with_the_real_libraries(team):
    team.follow_guide(blocks_of(GUIDE, "ecosystem"))


def test_the_url_benchmark_runs(home):
    home.chmod(0o755)
    programs.install()
    options = [f"--home={home}", f"--minio={programs.PREFIX}/bin/minio", "--scale=0.02", "--turns=1"]
    process = subprocess.run([PYTHON, "-m", "bench.urls", *options], cwd=ROOT, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    assert process.stdout.count(" MB/s, s3fs ") == 6
    assert not list(home.iterdir())
