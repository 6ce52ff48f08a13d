"""Every command that takes a path, on every kind of file, and on paths that lead through a tenant's symbolic link."""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from keelfs.admin.mounting import warming
from keelfs.base.errors import ClientError
from keelfs.client.warmup.requests import CacheAction
from keelfs.config import target
from tests.cluster import Cluster, keelfs

MIB: Final = 1 << 20
ODD: Final = os.fsdecode(b"-a [b]*\n\xff\\%2F [red]")


def sparse(path: Path) -> None:
    with path.open("wb") as file:
        file.seek(1 << 40)
        file.write(b"x")


def preallocated(path: Path) -> None:
    with path.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, 65 * MIB)
        os.pwrite(file.fileno(), b"x" * 5000, MIB)


def bound(path: Path) -> None:
    directory = os.open(path.parent, os.O_PATH)
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(f"/proc/self/fd/{directory}/{path.name}")
    os.close(directory)


KINDS: Final[dict[str, Callable[[Path], object]]] = {
    "empty": lambda path: path.touch(),
    "inline": lambda path: path.write_bytes(b"x"),
    "packed": lambda path: path.write_bytes(b"x" * 20_000),
    "large": lambda path: path.write_bytes(b"x" * 2 * MIB),
    "sparse": sparse,
    "preallocated": preallocated,
    "directory": lambda path: path.mkdir(),
    "fifo": os.mkfifo,
    "socket": bound,
    "device": lambda path: os.mknod(path, stat.S_IFCHR | 0o600, os.makedev(1, 3)),
    "symlink": lambda path: path.symlink_to("inline"),
    "dangling": lambda path: path.symlink_to("nowhere"),
    "loop": lambda path: path.symlink_to("loop"),
    "hard-link": lambda path: path.hardlink_to(path.with_name("packed")),
    ODD: lambda path: path.write_bytes(b"x" * 20_000),
}
#: In an order in which they can run on one file. P is its path, OUT a new local path, NEW a new path in the volume.
COMMANDS: Final = (
    "file info P",
    "file info P --json",
    "file summary P",
    "file summary P --json",
    "compact P",
    "warmup P",
    "quota get P",
    "quota set P --inodes 1000",
    "quota unset P",
    "file clone P NEW",
    "volume dump P OUT",
    "token create P",
    "trash list P",
    "file remove P",
)


def run(command: str, path: object, here: Path, tmp_path: Path) -> tuple[int, str]:
    places = {"P": path, "OUT": tmp_path / os.urandom(4).hex(), "NEW": here / os.urandom(4).hex(), "HERE": here}
    done = keelfs(*(places.get(word, word) for word in command.split()), check=False)
    return done.returncode, done.stdout + done.stderr


@pytest.fixture
def kinds(here: Path) -> Path:
    (here / "kinds").mkdir()
    for name, make in KINDS.items():
        make(here / "kinds" / name)
    return here / "kinds"


def test_info_shows_preallocated_space(here: Path) -> None:
    preallocated(here / "f")
    assert "allocated, not written" in keelfs("file", "info", here / "f").stdout


def test_the_commands_work_on_a_tree_with_every_kind_of_file(kinds: Path, here: Path, tmp_path: Path) -> None:
    for command in ("file summary P", "compact P", "file clone P NEW", "volume dump P OUT", "fsck P", "file remove P"):
        code, said = run(command, kinds, here, tmp_path)
        assert code == 0, f"{command}: {said}"


@pytest.mark.soak
@pytest.mark.parametrize("kind", KINDS, ids=ascii)
def test_every_command_works_or_says_why_not(cluster: Cluster, kinds: Path, here: Path, tmp_path: Path, kind: str) -> None:
    for command in COMMANDS:
        code, said = run(command, kinds / kind, here, tmp_path)
        assert not any(sign in said for sign in ("Traceback", "unexpected", "internal", "Error")), f"{command}: {said}"
        assert code == 0 or (said and not command.startswith(("file info", "file clone", "trash list"))), f"{command}: {said}"
    assert "Traceback" not in cluster.log("n1")


@pytest.fixture
def link(here: Path) -> Path:
    """Of a tenant, to the directory of another one."""
    (here / "victim/data").mkdir(parents=True)
    (here / "victim/data/secret").write_bytes(b"x" * 20_000)
    (here / "tenant").mkdir()
    (here / "tenant/link").symlink_to("../victim")
    return here / "tenant/link"


@pytest.mark.parametrize(
    "command",
    [
        "file summary P",
        "compact P",
        "warmup P",
        "quota set P --inodes 1",
        "file clone P NEW",
        "volume dump P OUT",
        "grant add tenant P",
        "token create P",
        "trash restore HERE . --to P",
        "file remove P",
    ],
)
def test_no_command_follows_a_tenants_link(link: Path, here: Path, tmp_path: Path, command: str) -> None:
    code, said = run(command, link / "data", here, tmp_path)
    assert code
    assert "symbolic link" in said
    assert (here / "victim/data/secret").exists()


def test_a_link_as_the_last_name_or_in_a_url_is_not_followed(cluster: Cluster, link: Path, here: Path) -> None:
    url = f"{cluster.url}/{here.name}/tenant/link"
    for words in (
        ("quota", "set", link, "--inodes", 1),
        ("quota", "set", link.parent, "--path", "link", "--inodes", 1),
        ("file", "clone", here / "tenant", link / "copy"),
        ("file", "clone", f"{url}/data", f"{url}2"),
        ("file", "remove", f"{url}/data"),
    ):
        assert keelfs(*words, check=False).returncode, words
    assert os.listdir(here / "victim") == ["data"]


def test_local_links_are_followed(link: Path, here: Path, tmp_path: Path) -> None:
    (tmp_path / "local").symlink_to(here)
    assert target.place_of(f"{tmp_path}/local/victim").ino == (here / "victim").stat().st_ino
    assert target.volume_path(f"{tmp_path}/local/victim")[1] == f"{here.name}/victim".encode()
    with pytest.raises(ClientError, match="symbolic link"):
        target.place_of(f"{tmp_path}/local/tenant/link")


def test_warmup_follows_only_links_that_stay_inside(link: Path, here: Path) -> None:
    repository = here / "tenant/models--a"
    for folder in ("blobs", "snapshots/1"):
        (repository / folder).mkdir(parents=True)
    (repository / "blobs/0").touch()
    (repository / "snapshots/1/weights").symlink_to("../../blobs/0")
    (repository / "snapshots/1/stolen").symlink_to(here / "victim/data/secret")
    (repository / "latest").symlink_to("snapshots/1")
    for top in ("snapshots/1", "snapshots/1/weights", "latest"):
        found = warming.find_files([f"{repository}/{top}"], warming.WarmupReport())
        assert [os.path.basename(one.path) for one in found] == ["weights"]
    os.chown(repository / "blobs", 1000, 1000)
    assert not list(warming.find_files([f"{repository}/snapshots/1"], warming.WarmupReport()))


def test_warmup_does_not_follow_a_link_that_is_swapped_in(link: Path, here: Path) -> None:
    (here / "tenant/own/data").mkdir(parents=True)
    (here / "tenant/own/data/secret").write_bytes(b"own")
    report = warming.WarmupReport()
    found = list(warming.find_files([f"{here}/tenant/own"], report))
    (here / "tenant/own").rename(here / "tenant/old")
    link.rename(here / "tenant/own")
    warming.run(found, CacheAction.CHECK, 1, report, lambda _: None)
    assert "replaced" in report.failures[0][1]
