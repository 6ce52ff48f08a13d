"""Files that stay in a mount's page cache must still show every change after the mount has lost its watches on them."""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.kit.real import few_watches
from tests.kit.syscalls import copy_file_range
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


def truncate(path: Path) -> None:
    os.truncate(path, path.stat().st_size)


def link_and_truncate(path: Path) -> None:
    os.link(path, other_name := path.parent.parent / path.name)
    truncate(other_name)


def move_and_truncate(path: Path) -> None:
    truncate(moved := path.rename(path.parent.parent / path.name))
    moved.rename(path)


def on_descriptor(change: Callable[[int], object], flags: int = os.O_RDWR) -> Callable[[Path], None]:
    def open_and_change(path: Path) -> None:
        fd = os.open(path, flags)
        try:
            change(fd)
        finally:
            os.close(fd)

    return open_and_change


def copy_into(path: Path) -> None:
    (source := path.with_suffix(".source")).write_bytes(b"own")
    with source.open("rb") as file:
        on_descriptor(lambda fd: copy_file_range(file.fileno(), fd, 3))(path)


#: Changes of a file of two pages, and its contents afterwards.
OWN_CHANGES: dict[str, tuple[Callable[[Path], None], bytes]] = {
    "truncate": (truncate, NEW * 2),
    "link": (link_and_truncate, NEW * 2),
    "move": (move_and_truncate, NEW * 2),
    "shrink": (lambda path: os.truncate(path, len(NEW)), NEW),
    "extend": (lambda path: os.truncate(path, 2 * len(NEW) + 1), NEW * 2 + b"\0"),
    "ftruncate": (on_descriptor(lambda fd: os.ftruncate(fd, 2 * len(NEW))), NEW * 2),
    "o_trunc": (on_descriptor(lambda fd: os.ftruncate(fd, 2 * len(NEW)), os.O_RDWR | os.O_TRUNC), bytes(2 * len(NEW))),
    "fallocate": (on_descriptor(lambda fd: os.posix_fallocate(fd, 0, 1)), NEW * 2),
    "write": (on_descriptor(lambda fd: os.write(fd, b"own"), os.O_WRONLY), b"own" + NEW[3:] + NEW),
    "append": (on_descriptor(lambda fd: os.write(fd, b"own"), os.O_RDWR | os.O_APPEND), NEW * 2 + b"own"),
    "copy": (copy_into, b"own" + NEW[3:] + NEW),
}


def check_own_changes(here: Path, there: Path, end_watches: Callable[[], object]) -> None:
    """Cache files `here`, overwrite them `there` while they are not watched, and then change each of them `here`."""
    there.mkdir()
    for name in OWN_CHANGES:
        (there / name).write_bytes(OLD * 2)
    for name in os.listdir(here):  # after a listing, the files have no watches of their own
        assert (here / name).read_bytes() == OLD * 2
    end_watches()
    for name in OWN_CHANGES:
        with (there / name).open("r+b") as file:
            file.write(NEW * 2)
    for name, (change, _) in OWN_CHANGES.items():
        change(here / name)
    assert [name for name, (_, contents) in OWN_CHANGES.items() if (here / name).read_bytes() != contents] == []


def use_up_credit(directory: Path) -> None:
    for number in range(100):
        (directory / f"other{number}").touch()


@pytest.mark.parametrize(("options", "event"), CASES.values(), ids=CASES)
def test_own_changes_revive_no_old_pages_after_a_cluster_event(home: Path, options: dict[str, Any], event: Event) -> None:
    with Stage(home, **options) as stage:
        stage.start()
        check_own_changes(*(top / "closed" for top in stage.tops), lambda: event(stage))


@pytest.mark.parametrize("way", ["leader", "proxy", "pyfuse3"])
def test_own_changes_revive_no_old_pages_after_a_watch_has_used_up_its_credit(home: Path, way: str) -> None:
    with Stage(home, proxied=way == "proxy") as stage:
        stage.start()
        here, there = stage.through_pyfuse3 if way == "pyfuse3" else stage.tops[0], stage.tops[1]
        check_own_changes(here / "closed", there / "closed", lambda: use_up_credit(there / "closed"))


def test_own_changes_revive_no_old_pages_after_an_eviction_of_watches(home: Path) -> None:
    with Stage(home) as stage:
        stage.cluster.server.patch = few_watches.__name__
        stage.start()
        here, there = stage.tops
        others = [f"other{number}" for number in range(4 * few_watches.WATCHES_MAX)]
        for name in others:
            (there / name).mkdir()
        check_own_changes(here / "closed", there / "closed", lambda: [os.listdir(here / name) for name in others])
