"""A listing ends, and has each lasting name once, whatever programs do meanwhile.

The programs are those with which btrfs and tmpfs listed forever (landley/toybox#306 and #448, OpenRC/openrc#668).
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.real.held_mounts import Held
from tests.kit.real.listings import fill, next_names, replace, rest, steps

pytestmark = pytest.mark.full

FILES = 60


def recreate(path: Path) -> None:
    path.unlink()
    path.touch()


def move_out_and_back(path: Path) -> None:
    path.rename(path.parent.parent / "outside").rename(path)


def add_and_list(path: Path) -> None:
    """Also make the kernel cache a newer listing, which has the reader's last entry."""
    path.with_name(path.name + "z").touch()
    os.listdir(path.parent)


PROGRAMS: dict[str, Callable[[Path], object]] = {
    "replace": replace,
    "replace the last": lambda path: replace(path.with_name(f"f{FILES - 1:07}")),
    "rename": lambda path: path.rename(path.with_name(path.name + "z")),
    "link": lambda path: os.link(path, path.with_name(path.name + "z")),
    "recreate": recreate,
    "move out and back": move_out_and_back,
    "add and list": add_and_list,
}


@pytest.fixture(scope="module")
def second(cluster: Cluster) -> Iterator[Path]:
    yield cluster.mount("second", "--driver", "pyfuse3")
    cluster.unmount("second")


@pytest.fixture
def there(cluster: Cluster, here: Path, second: Path) -> Path:
    """The path of `here` on a second mount, which has the other driver."""
    return second / here.relative_to(cluster.mountpoint)


@contextmanager
def opened(directory: Path) -> Iterator[int]:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield fd
    finally:
        os.close(fd)


def run(program: Callable[[Path], object], directory: Path, read: Callable[[], list[str]]) -> list[str]:
    """Call a program for each name of a listing, and return these names."""
    listed: list[str] = []
    for names in steps(read):
        listed += names
        assert len(listed) < 2 * FILES, "the listing does not end"
        for name in names:
            program(directory / name)
    return listed


@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize(("reader", "writer"), [("here", "here"), ("here", "there"), ("there", "there")])
def test_a_listing_ends_and_has_each_name_once(here: Path, there: Path, reader: str, writer: str, program: str) -> None:
    places = {"here": here / "d", "there": there / "d"}
    names = fill(places["here"], FILES)
    with opened(places[reader]) as fd:
        assert run(PROGRAMS[program], places[writer], lambda: next_names(fd)) == names
        os.lseek(fd, 0, os.SEEK_SET)
        assert sorted(rest(fd)) == sorted(os.listdir(places[writer]))


def test_a_listing_continues_on_new_descriptors_and_other_mounts(here: Path, there: Path) -> None:
    """An NFS server opens the directory again for each page."""
    names, places, position = fill(here / "d", FILES), [here / "d", there / "d"], 0

    def read() -> list[str]:
        nonlocal position
        places.reverse()
        with opened(places[0]) as fd:
            os.lseek(fd, position, os.SEEK_SET)
            page = next_names(fd)
            position = os.lseek(fd, 0, os.SEEK_CUR)
        return page

    assert run(add_and_list, here / "d", read) == names


def test_a_listing_keeps_its_end_across_takeovers(cluster: Cluster, here: Path) -> None:
    mount = Held(cluster, "held")
    cluster.mount(mount.name, "--state-dir", mount.state)
    directory = mount.path / here.relative_to(cluster.mountpoint) / "d"
    names = fill(directory, FILES)

    def read() -> list[str]:
        os.fsync(fd)
        mount.crash()
        return next_names(fd, 1024)

    with opened(directory) as fd:
        assert run(PROGRAMS["link"], directory, read) == names
    mount.end()


def test_an_older_listing_does_not_cut_a_newer_one_short(here: Path) -> None:
    names = fill(here / "d", FILES)
    with opened(here / "d") as older, opened(here / "d") as newer:
        next_names(older)
        (here / "d" / "new").touch()
        next_names(newer)
        rest(older)
        assert rest(newer)[-1] == "new"
        assert os.listdir(here / "d") == [*names, "new"]


@pytest.mark.parametrize("change", ["add", "remove"])
def test_a_newer_listing_that_fills_the_kernels_last_page_does_not_cut_an_older_one_short(here: Path, change: str) -> None:
    in_page = mmap.PAGESIZE // 32 - 2  # each entry takes 32 bytes, and so do "." and ".."
    names = fill(here / "d", in_page - 1 if change == "add" else in_page + 1)
    os.listdir(here / "d")  # the kernel replaces only a complete copy
    with opened(here / "d") as older:
        first = next_names(older)[2:]
        if change == "add":
            (here / "d" / "new").touch()
        else:
            (here / "d" / first[-1]).unlink()
        assert len(os.listdir(here / "d")) == in_page
        assert first + rest(older) == names
