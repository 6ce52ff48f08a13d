"""An open file shows another mount's changes even if its watches are evicted constantly.

See keelfs/client/files/ended_watches.py.
"""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from tests.kit.budget import Budget
from tests.kit.real import few_watches
from tests.kit.real.cluster import Cluster

pytestmark = [pytest.mark.needs("fuse"), pytest.mark.full]


@pytest.mark.budget(full_s=20)
def test_a_read_sees_the_new_file_size_even_if_watches_are_evicted(home: Path, budget: Budget) -> None:
    """The reader is at its watch limit, so its request for the new size evicts a watch, sometimes the directory's."""
    with Cluster(home) as cluster:
        cluster.server.patch = few_watches.__name__
        writing, reading = cluster.start_mounted(), cluster.mount("reading")
        names = [f"d{number}/file" for number in range(4 * few_watches.WATCHES_MAX)]
        for name in names:
            (writing / name).parent.mkdir()
            (writing / name).touch()
        for seed in budget.seeds():
            rng = random.Random(seed)
            name, contents = rng.choice(names), rng.randbytes(100)
            (writing / name).write_bytes(b"old\n")
            with open(reading / name, "rb", buffering=0) as reader:
                assert reader.read(200) == b"old\n"
                (writing / name).write_bytes(contents)
                for other in rng.sample(names, rng.randrange(8)):
                    os.listdir((reading / other).parent)
                assert os.pread(reader.fileno(), 200, 0) == contents
