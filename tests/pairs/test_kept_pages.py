"""Files that stay in a mount's page cache must still show every change after an event has replaced the mount's stream."""

from __future__ import annotations

import mmap
import os
from pathlib import Path
from typing import Any

import pytest

from tests.pairs.events import Event, another_raft_group, failover, killed_proxy, killed_server, killed_worker
from tests.pairs.place import Stage

pytestmark = pytest.mark.full

OLD, NEW = b"o" * mmap.PAGESIZE, b"n" * mmap.PAGESIZE
CASES: dict[str, tuple[dict[str, Any], Event]] = {
    "grant": ({"directory": "tenant"}, killed_server),
    "junction": ({"attached": True}, killed_server),
    "takeover": ({"takeover": True}, killed_worker),
    "failover": ({"nodes": 3}, failover),
    "proxy": ({"proxied": True}, killed_proxy),
    "groups": ({"raft_groups": 2}, another_raft_group),
}


@pytest.mark.parametrize(("options", "event"), CASES.values(), ids=CASES)
def test_mapped_files_show_remote_writes_after_a_cluster_event(home: Path, options: dict[str, Any], event: Event) -> None:
    """Reading a cached page of a mapping sends no request, so it stays current only if the new stream restores the watch."""
    with Stage(home, **options) as stage:
        stage.start()
        place, mappings = stage.place("mapped"), {}
        stage.held.enter_context(place.held)
        for name in ("first", "second"):
            (place.there / name).write_bytes(OLD)
            fd = place.open(place.here / name, os.O_RDONLY)
            mappings[name] = place.held.enter_context(mmap.mmap(fd, 0, prot=mmap.PROT_READ))
            assert mappings[name][:] == OLD
        event(stage)
        for name, mapping in mappings.items():
            assert mapping[:] == OLD
            with (place.there / name).open("r+b") as file:
                file.write(NEW)
            assert mapping[:] == NEW
