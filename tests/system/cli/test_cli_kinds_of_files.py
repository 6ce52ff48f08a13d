"""Every command that takes a path, on every kind of file, and on paths that lead through a tenant's symbolic link."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import pytest

from keelfs.admin.mounting import warming
from keelfs.base.errors import ClientError
from keelfs.client.warmup.requests import CacheAction
from keelfs.config import target
from tests.kit.file_kinds import KINDS, preallocated
from tests.kit.real.cluster import Cluster, keelfs

#: Ordered so that all can run on the same file. P is its path, OUT a new local path, and NEW a new path in the volume.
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
    placeholders = {"P": path, "OUT": tmp_path / os.urandom(4).hex(), "NEW": here / os.urandom(4).hex(), "HERE": here}
    process = keelfs(*(placeholders.get(word, word) for word in command.split()), check=False)
    return process.returncode, process.stdout + process.stderr


@pytest.fixture
def kinds(here: Path) -> Path:
    (here / "kinds").mkdir()
    for name, make in KINDS.items():
        make(here / "kinds" / name)
    return here / "kinds"


def test_info_shows_preallocated_space(here: Path) -> None:
    preallocated(here / "f")
    assert "allocated, not written" in keelfs("file", "info", here / "f").stdout


@pytest.mark.full
def test_the_commands_work_on_a_tree_with_every_kind_of_file(kinds: Path, here: Path, tmp_path: Path) -> None:
    for command in ("file summary P", "compact P", "file clone P NEW", "volume dump P OUT", "fsck P", "file remove P"):
        code, output = run(command, kinds, here, tmp_path)
        assert code == 0, f"{command}: {output}"


@pytest.mark.full
@pytest.mark.parametrize("kind", KINDS, ids=ascii)
@pytest.mark.rotating(4)
def test_every_command_succeeds_or_fails_cleanly_on_each_kind_of_file(
    cluster: Cluster, kinds: Path, here: Path, tmp_path: Path, kind: str
) -> None:
    for command in COMMANDS:
        code, output = run(command, kinds / kind, here, tmp_path)
        assert not any(sign in output for sign in ("Traceback", "unexpected", "internal", "Error")), f"{command}: {output}"
        assert code == 0 or (output and not command.startswith(("file info", "file clone", "trash list"))), (
            f"{command}: {output}"
        )
    assert "Traceback" not in cluster.log("n1")


@pytest.fixture
def link(here: Path) -> Path:
    """A tenant's symbolic link to another tenant's directory."""
    (here / "victim/data").mkdir(parents=True)
    (here / "victim/data/secret").write_bytes(b"x" * 20_000)
    (here / "tenant").mkdir()
    (here / "tenant/link").symlink_to("../victim")
    return here / "tenant/link"


@pytest.mark.full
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
def test_no_command_follows_the_link_of_a_tenant(link: Path, here: Path, tmp_path: Path, command: str) -> None:
    code, output = run(command, link / "data", here, tmp_path)
    assert code
    assert "symbolic link" in output
    assert (here / "victim/data/secret").exists()


def test_a_symlink_as_the_last_component_or_in_a_url_is_not_followed(cluster: Cluster, link: Path, here: Path) -> None:
    url = f"{cluster.url}/{here.name}/tenant/link"
    for words in (
        ("quota", "set", link, "--inodes", 1),
        ("file", "clone", here / "tenant", link / "copy"),
        ("file", "clone", f"{url}/data", f"{url}2"),
        ("file", "remove", f"{url}/data"),
    ):
        assert keelfs(*words, check=False).returncode, words
    assert os.listdir(here / "victim") == ["data"]


def test_symlinks_outside_the_volume_are_followed(link: Path, here: Path, tmp_path: Path) -> None:
    (tmp_path / "local").symlink_to(here)
    assert target.place_of(f"{tmp_path}/local/victim").ino == (here / "victim").stat().st_ino
    assert target.volume_path(f"{tmp_path}/local/victim")[1] == f"{here.name}/victim".encode()
    with pytest.raises(ClientError, match="symbolic link"):
        target.place_of(f"{tmp_path}/local/tenant/link")


def test_warmup_follows_only_symlinks_that_stay_inside_the_repository(link: Path, here: Path) -> None:
    repository = here / "tenant/models--a"
    for folder in ("blobs", "snapshots/1"):
        (repository / folder).mkdir(parents=True)
    (repository / "blobs/0").touch()
    (repository / "snapshots/1/weights").symlink_to("../../blobs/0")
    (repository / "snapshots/1/stolen").symlink_to(here / "victim/data/secret")
    (repository / "latest").symlink_to("snapshots/1")
    for top in ("snapshots/1", "snapshots/1/weights", "latest"):
        files = warming.find_files([f"{repository}/{top}"], warming.WarmupReport())
        assert [os.path.basename(file.path) for file in files] == ["weights"]
    os.chown(repository / "blobs", 1000, 1000)
    assert not list(warming.find_files([f"{repository}/snapshots/1"], warming.WarmupReport()))


@pytest.mark.full
def test_warmup_does_not_follow_a_link_that_is_swapped_in(link: Path, here: Path) -> None:
    (here / "tenant/own/data").mkdir(parents=True)
    (here / "tenant/own/data/secret").write_bytes(b"own")
    report = warming.WarmupReport()
    files = list(warming.find_files([f"{here}/tenant/own"], report))
    (here / "tenant/own").rename(here / "tenant/old")
    link.rename(here / "tenant/own")
    warming.run(files, CacheAction.CHECK, 1, report, lambda _: None)
    assert "replaced" in report.failures[0][1]
