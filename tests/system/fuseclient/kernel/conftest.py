"""Fixtures for a toy file system on a real mount: see live_mount.py."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from keelfs.fuseclient.kernel.mount import MountOptions
from keelfs.fuseclient.kernel.negotiation import DriverOptions
from tests.kit.client.toy_filesystem import ToyFilesystem
from tests.kit.needs import require
from tests.system.fuseclient.kernel.live_mount import LiveMount


@pytest.fixture
def live(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Callable[..., LiveMount]]:
    """A factory for live mounts, which are all unmounted after the test."""
    require("fuse")
    mounts: list[LiveMount] = []

    def make(
        *,
        ttl_s: float = 1.0,
        options: DriverOptions | None = None,
        uvloop: bool = False,
        mount_options: MountOptions | None = None,
    ) -> LiveMount:
        path = tmp_path / f"mnt{len(mounts)}"
        path.mkdir()
        toy = ToyFilesystem(ttl_s=ttl_s)
        mounts.append(LiveMount(path, toy, options or DriverOptions(), mount_options or MountOptions(), uvloop))
        return mounts[-1]

    yield make
    for mount in mounts:
        mount.close()


@pytest.fixture
def mnt(live: Callable[..., LiveMount]) -> LiveMount:
    return live()
