"""Moves a volume between Raft groups while its mounts work."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.kit.real.cluster import VOLUME, Cluster


def move(cluster: Cluster, group: int) -> None:
    assert f"is in Raft group {group}" in cluster.keelfs("volume", "move", cluster.url, "--group", group).stderr
    with cluster.admin() as client:
        assert client.volume(VOLUME).group == group


@contextlib.contextmanager
def repeating(*steps: object) -> Iterator[None]:
    """Call each step again and again in a thread of its own."""
    stop = threading.Event()

    def repeat(step: object) -> None:
        assert callable(step)
        while not stop.is_set():
            step()

    with ThreadPoolExecutor(len(steps)) as threads:
        futures = [threads.submit(repeat, step) for step in steps]
        try:
            yield
        finally:
            stop.set()
        for future in futures:
            future.result()


class Echo:
    """Each call changes a file on one mount, and asserts that the other mount sees the change."""

    def __init__(self, writer: Path, reader: Path) -> None:
        self._writer_dir, self._reader_dir, self.count = writer / "echo", reader / "echo", 0
        self._writer_dir.mkdir()

    def __call__(self) -> None:
        self.count += 1
        (self._writer_dir / "next").write_text(str(self.count))
        (self._writer_dir / "next").rename(self._writer_dir / "count")
        assert (self._reader_dir / "count").read_text() == str(self.count)
