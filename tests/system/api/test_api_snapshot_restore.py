"""Restoring from snapshots, by the Python API and by the command."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import stat

import pytest

import keelfs
from keelfs.base.errors import ClientError, FsError
from keelfs.cli.commands.snapshot_restore import restore
from keelfs.client import snapshot_restore


def state(volume: keelfs.Volume, path: str) -> object:
    info = volume.lstat(path)
    if stat.S_ISLNK(info.st_mode):
        return volume.readlink(path)
    names = volume.listdir(path) if stat.S_ISDIR(info.st_mode) else None
    contents = volume.read_bytes(path) if names is None else {name: state(volume, f"{path}/{name}") for name in names}
    return info.st_mode, info.st_nlink, info.st_mtime_ns, volume.listxattr(path), contents


@pytest.fixture
def then(volume: keelfs.Volume) -> object:
    """The state of `data` in its snapshot v1."""
    volume.makedirs("data/sub/deep")
    for name in ("same", "changed", "sub/deep/file"):
        volume.write_text(f"data/{name}", name)
    volume.create_snapshot("data", "v1")
    return state(volume, "data")


@pytest.mark.usefixtures("then")
def test_a_restore_in_place_changes_only_what_differs_and_can_be_undone(volume: keelfs.Volume) -> None:
    volume.link("data/changed", "data/linked")
    volume.write_text("data/kind", "a file")
    volume.create_snapshot("data", "v2")
    before, inodes = state(volume, "data"), [volume.stat(path).st_ino for path in ("data", "data/same")]
    assert volume.restore_snapshot("data", "v2") == (0, 0, "", ())

    volume.write_text("data/changed", "today")
    volume.remove("data/kind")
    volume.makedirs("data/kind/new")
    volume.rename("data/sub", "outside")
    volume.write_text("outside/deep/file", "not to be touched")
    volume.symlink("../outside", "data/sub")
    volume.chmod("data", 0o700)
    volume.setxattr("data", "user.new", b"1")
    today, outside = state(volume, "data"), state(volume, "outside")
    with pytest.raises(NotADirectoryError):
        volume.restore_snapshot("data", "v2", ["sub/deep/file"])

    report = volume.restore_snapshot("data", "v2")
    assert (report[:2], state(volume, "data"), state(volume, "outside")) == ((4, 3), before, outside)
    assert [volume.stat(path).st_ino for path in ("data", "data/same")] == inodes
    assert volume.snapshots("data")[-1].period == "before-restore"  # so it expires
    assert "may admit more users" in report.warnings[0]
    volume.restore_snapshot("data", report.undo)
    assert state(volume, "data") == today


@pytest.mark.parametrize("files", [[], ["changed", "sub/deep/file"]])
def test_a_repeated_restore_replaces_only_what_has_changed_again(volume: keelfs.Volume, then: object, files: list[str]) -> None:
    for name in ("changed", "sub/deep/file"):
        volume.write_text(f"data/{name}", "today")
    assert volume.restore_snapshot("data", "v1", files).restored == 2
    assert volume.restore_snapshot("data", "v1", files) == (0, 0, "", ())
    info = volume.stat("data/changed")
    volume.write_text("data/changed", "CHANGED")
    volume.utime("data/changed", ns=(info.st_atime_ns, info.st_mtime_ns))
    assert volume.restore_snapshot("data", "v1", files).restored == 1
    assert state(volume, "data/changed") == then[-1]["changed"]


def test_single_files_and_removed_directories_can_be_restored(
    volume: keelfs.Volume, then: object, capsys: pytest.CaptureFixture[str]
) -> None:
    data = f"{volume.url}/data"
    volume.rmtree("data")
    with pytest.raises(ClientError, match="has no typo"):
        restore(data, "v1", ["same", "typo"])
    restore(data, "v1", to=f"{volume.url}/beside")
    assert (volume.listdir("/"), state(volume, "beside")) == (["beside"], then)
    with pytest.raises(FileExistsError):
        volume.restore_snapshot("data", "v1", ["same"], to="beside/changed")

    capsys.readouterr()
    restore(data, "v1", ["sub/deep/file", "sub/deep", "same"], as_json=True)
    assert json.loads(capsys.readouterr().out) == {"restored": 2, "removed": 0, "undo": "", "warnings": []}
    assert sorted(volume.listdir("data")) == ["same", "sub"]
    assert state(volume, "data/sub") == state(volume, "beside/sub")
    volume.rmtree("data")
    restore(data, "v1")
    assert state(volume, "data") == then


@pytest.mark.full
@pytest.mark.parametrize("gone", [["one"], ["one", "two"], ["one", "top"], ["one", "two", "top"]])
@pytest.mark.parametrize("is_moved", [False, True])
def test_hard_links_are_one_file_again(volume: keelfs.Volume, gone: list[str], is_moved: bool) -> None:
    """Regression: a directory that was cloned as a whole got files of its own."""
    paths = ["data/top", "data/one/deep/a", "data/one/b", "data/two/c"]
    volume.makedirs("data/one/deep")
    volume.mkdir("data/two")
    volume.write_text(paths[0], "shared")
    for path in paths[1:]:
        volume.link(paths[0], path)
    volume.create_snapshot("data", "v1")
    before = state(volume, "data")
    for name in gone:
        remove = volume.remove if name == "top" else volume.rmtree
        volume.rename(f"data/{name}", f"data/moved-{name}") if is_moved else remove(f"data/{name}")
    assert volume.restore_snapshot("data", "v1").warnings == ()
    assert (len({volume.stat(path).st_ino for path in paths}), state(volume, "data")) == (1, before)
    assert volume.diff_snapshot("data", "v1") == []


@pytest.fixture
def linked(volume: keelfs.Volume) -> None:
    """Two private directories in the snapshot v1 have one file."""
    for name in "pq":
        volume.makedirs(f"data/{name}")
        volume.chmod(f"data/{name}", 0o700)
    volume.write_text("data/p/a", "shared")
    volume.chmod("data/p/a", 0o644)
    volume.link("data/p/a", "data/q/b")
    volume.create_snapshot("data", "v1")


@pytest.mark.full
@pytest.mark.usefixtures("linked")
def test_a_hard_link_opens_no_file_to_a_more_open_directory(volume: keelfs.Volume) -> None:
    volume.remove("data/p/a")
    volume.remove("data/q/b")
    volume.chmod("data/q", 0o755)
    warnings = volume.restore_snapshot("data", "v1", ["p/a", "q/b"]).warnings
    assert volume.stat("data/q/b").st_mode & 0o077 == 0
    assert any("hard links" in warning for warning in warnings)


@pytest.mark.full
@pytest.mark.usefixtures("linked")
def test_joining_hard_links_discards_no_write(volume: keelfs.Volume, monkeypatch: pytest.MonkeyPatch) -> None:
    note_child, written = snapshot_restore._Walk._note_child, []  # noqa: SLF001

    async def write_first(walk, old, parent, name, path):
        written.append(f"data{path.decode()}")
        await asyncio.to_thread(volume.write_text, written[-1], written[-1])
        await note_child(walk, old, parent, name, path)

    volume.rmtree("data/p")
    volume.rmtree("data/q")
    monkeypatch.setattr(snapshot_restore._Walk, "_note_child", write_first)  # noqa: SLF001
    volume.restore_snapshot("data", "v1")
    assert sorted(written) == [volume.read_text(path) for path in ("data/p/a", "data/q/b")] == ["data/p/a", "data/q/b"]


@pytest.mark.full
def test_a_hard_link_that_is_restored_alone_is_reported(volume: keelfs.Volume) -> None:
    volume.mkdir("data")
    volume.write_text("data/a", "shared")
    volume.link("data/a", "data/b")
    volume.create_snapshot("data", "v1")
    volume.remove("data/a")
    assert "hard links" in volume.restore_snapshot("data", "v1", ["a"]).warnings[0]
    assert {"a", "b"} <= {difference.path for difference in volume.diff_snapshot("data", "v1")}


def test_a_restore_keeps_concurrent_writes_and_cleans_up_after_a_crash(
    volume: keelfs.Volume, then: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    tree = snapshot_restore._Tree  # noqa: SLF001
    clone = tree.clone

    async def crash(*arguments: object) -> int:
        await clone(*arguments)  # type: ignore[arg-type]
        raise FsError(errno.EIO)

    async def write(*arguments: object) -> int:
        await asyncio.to_thread(volume.write_text, "data/changed", "meanwhile")
        return await clone(*arguments)  # type: ignore[arg-type]

    volume.write_text("data/changed", "today")
    for fault, expected_errno, leftovers in ((write, errno.EBUSY, 0), (crash, errno.EIO, 1)):
        monkeypatch.setattr(tree, "clone", fault)
        with pytest.raises(OSError, match="before-restore-") as failed:
            volume.restore_snapshot("data", "v1")
        staged = [name for name in volume.listdir("data") if os.fsencode(name).startswith(snapshot_restore.STAGED)]
        assert (failed.value.errno, len(staged), volume.read_text("data/changed")) == (expected_errno, leftovers, "meanwhile")
    monkeypatch.undo()
    volume.restore_snapshot("data", "v1", ["changed"])
    assert volume.restore_snapshot("data", "v1").removed == 0
    assert state(volume, "data") == then
