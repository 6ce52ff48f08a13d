"""Several mounts change one directory as fast as they can, so that its lease rotates (docs/concepts/leases.md, "Rotation")."""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from keelfs.client.attr import Attr
from keelfs.client.lease.demand import QUIET_S
from tests.kit.real.cluster import VOLUME, Cluster
from tests.kit.waiting import DEADLINE_S, let_pass

_FILES_PER_MOUNT: Final = 40
_CLAIM_EVERY: Final = 25


def _contents(name: str) -> bytes:
    """Return the contents for a file name. Depending on the name, they are small enough to be inline, or they are packed."""
    return name.encode() * (2000 if name.endswith("7") else 3)


class Flood:
    """A load on a new directory at `path` in the volume. `views` has the directory's path on each mount."""

    def __init__(self, cluster: Cluster, path: str, views: Sequence[Path]) -> None:
        views[0].mkdir()
        assert all(view.is_dir() for view in views)
        self._views = views
        self._cluster = cluster
        with cluster.admin() as admin:  # resolve the path only once, because that recalls the lease
            self._ino = Attr(admin.inode_info(VOLUME, path=path.encode()).attr).ino
        self._ended = threading.Event()
        self._files: dict[str, bytes] = {}
        self._claims: list[str] = []

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Change the directory during this context, and check it afterwards."""
        with ThreadPoolExecutor(len(self._views)) as pool:
            workers = [pool.submit(self._work, rank, view) for rank, view in enumerate(self._views)]
            for worker in workers:
                worker.add_done_callback(lambda _: self._ended.set())
            try:
                yield
            finally:
                self._ended.set()
                for worker in workers:
                    worker.result()
        assert len(set(self._claims)) == len(self._claims), "two mounts have created the same name"
        for view in self._views:
            assert {path.name: path.read_bytes() for path in view.iterdir()} == self._files, view

    def rotates(self, limit_s: float = DEADLINE_S) -> bool:
        """Return whether, within `limit_s`, the lease moves to another mount and back faster than it could without rotation."""
        last_seen_s: dict[str, float] = {}
        last_holder, end_s = "", time.monotonic() + limit_s
        with self._cluster.admin() as admin:
            while (polled_s := time.monotonic()) < end_s and not self._ended.is_set():
                if holder := admin.inode_info(VOLUME, ino=self._ino).leased_to:
                    if holder != last_holder and holder in last_seen_s and time.monotonic() < last_seen_s[holder] + QUIET_S:
                        return True
                    last_holder, last_seen_s[holder] = holder, polled_s
                let_pass(0.05, "a few looks in each quantum")
        return False

    def _work(self, rank: int, view: Path) -> None:
        for number in itertools.takewhile(lambda _: not self._ended.is_set(), itertools.count()):
            self._create(view / f"{rank}.{number}")
            old = f"{rank}.{number - _FILES_PER_MOUNT}"
            if old in self._files and number % 4:
                (view / old).unlink()
                del self._files[old]
            elif old in self._files:
                os.replace(view / old, view / f"{rank}.last")
                self._files[f"{rank}.last"] = self._files.pop(old)
            if not number % _CLAIM_EVERY:
                self._claim(view)

    def _claim(self, view: Path) -> None:
        """Read the newest file for which the mounts have competed, and compete for the next one."""
        for name in self._claims[-1:]:
            assert (view / name).read_bytes() == _contents(name)
        with contextlib.suppress(FileExistsError):
            self._create(view / (name := f"claim{len(self._claims)}"))
            self._claims.append(name)

    def _create(self, path: Path) -> None:
        with path.open("xb") as file:
            file.write(data := _contents(path.name))
        self._files[path.name] = data
