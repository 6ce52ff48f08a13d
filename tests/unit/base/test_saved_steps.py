"""The directory of `--resume`: only finished steps are reused, and only for the same task and user."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.base.errors import ClientError
from keelfs.base.saved_steps import FOLDER, saved_steps


def result_in(parent: Path, new: object, task: object = "task") -> list[object]:
    with saved_steps(parent, task, print) as steps:
        return list(steps.once("step", lambda: [new]))


def test_the_saved_result_of_a_step_is_reused_until_the_command_finishes(tmp_path: Path) -> None:
    assert result_in(tmp_path, "end") == result_in(tmp_path, 2) == ["end"]
    (tmp_path / "other").touch()
    with saved_steps(tmp_path, "task", print) as steps:
        steps.finish()
    assert [path.name for path in tmp_path.iterdir()] == ["other"]
    assert result_in(tmp_path, "\udcff") == ["\udcff"]


def test_an_interrupted_step_starts_over_without_its_files(tmp_path: Path) -> None:
    def work(files: Path) -> Iterator[int]:
        assert not any(files.iterdir())
        (files / "half").touch()
        yield 1
        raise KeyboardInterrupt

    for _ in range(2):
        with saved_steps(tmp_path, "task", print) as steps, steps.files("step") as files, pytest.raises(KeyboardInterrupt):
            steps.save("step", work(files))
    assert result_in(tmp_path, 2) == [2]


def test_leftovers_of_an_interrupted_cleanup_are_not_reused(tmp_path: Path) -> None:
    result_in(tmp_path, 1)
    (tmp_path / FOLDER / "task").unlink()
    assert result_in(tmp_path, 2, "another") == [2]


def test_saved_steps_cannot_be_used_concurrently_or_by_a_different_task(tmp_path: Path) -> None:
    with saved_steps(tmp_path, "task", print), pytest.raises(ClientError, match="wait until it has ended"):
        result_in(tmp_path, 1)
    with pytest.raises(ClientError, match="belongs to another"):
        result_in(tmp_path, 1, "another")


def test_saved_steps_are_refused_in_a_directory_that_other_users_can_write(tmp_path: Path) -> None:
    result_in(tmp_path, 1)
    (tmp_path / FOLDER).chmod(0o770)
    with pytest.raises(ClientError, match="other users"):
        result_in(tmp_path, 1)


@pytest.mark.parametrize("contents", [b"", b"1\n", b"\xff\nend\n"])
def test_a_damaged_step_file_is_an_error(tmp_path: Path, contents: bytes) -> None:
    result_in(tmp_path, 1)
    (tmp_path / FOLDER / "step").write_bytes(contents)
    with pytest.raises(ClientError, match="is damaged"):
        result_in(tmp_path, 1)


def test_a_full_disk_is_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(ClientError, match=r"cannot keep the progress .* No space"):
        result_in(tmp_path, 1)


def test_saved_steps_are_not_read_from_a_directory_swapped_in_during_the_command(tmp_path: Path) -> None:
    result_in(tmp_path / "hostile", "forged")
    with saved_steps(tmp_path, "task", print) as steps:
        (tmp_path / FOLDER).rename(tmp_path / "aside")
        (tmp_path / "hostile" / FOLDER).rename(tmp_path / FOLDER)
        assert list(steps.once("step", lambda: ["own"])) == ["own"]


def test_an_error_names_a_file_by_the_path_that_the_user_knows(tmp_path: Path) -> None:
    with pytest.raises(ClientError) as raised, saved_steps(tmp_path, "task", print) as steps, steps.files("copy") as files:
        raise ClientError(f"cannot write {files}")
    assert str(raised.value) == f"cannot write {tmp_path / FOLDER}/copy.files"
