"""The last request of an encrypted volume reaches a successor, but never the state directory's disk."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.fuseclient.takeover import request_buffer


@pytest.fixture
def on_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A state directory that counts as a disk, wherever the tests keep their files."""
    monkeypatch.setattr(request_buffer, "_is_memory", lambda directory: directory == request_buffer.MEMORY)
    yield tmp_path
    request_buffer.remove(tmp_path)


def stored(directory: Path) -> bytes:
    return b"".join(path.read_bytes() for path in directory.iterdir() if not path.is_symlink())


def test_the_buffer_of_an_earlier_release_moves_to_memory_and_ends_with_the_mount(on_disk: Path) -> None:
    request_buffer.mapped(on_disk, is_encrypted=False)[0][:6] = b"before"
    buffer, is_shared = request_buffer.mapped(on_disk, is_encrypted=True)
    assert (buffer[:6], is_shared) == (b"before", True)
    buffer[:6] = b"secret"
    assert (request_buffer.mapped(on_disk, is_encrypted=True)[0][:6], stored(on_disk)) == (b"secret", b"")
    target = (on_disk / request_buffer.FILE).readlink()
    request_buffer.remove(on_disk)
    assert (target.exists(), os.listdir(on_disk)) == (False, [])


def test_a_file_that_has_the_old_name_after_a_reboot_gets_no_data(on_disk: Path) -> None:
    request_buffer.mapped(on_disk, is_encrypted=True)
    (target := (on_disk / request_buffer.FILE).readlink()).chmod(0o666)
    request_buffer.mapped(on_disk, is_encrypted=True)[0][:6] = b"secret"
    contents = target.read_bytes()
    target.unlink()
    assert b"secret" not in contents


def test_without_a_tmpfs_the_buffer_is_not_shared(on_disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_buffer, "MEMORY", on_disk / "missing")
    buffer, is_shared = request_buffer.mapped(on_disk, is_encrypted=True)
    buffer[:6] = b"secret"
    assert (is_shared, stored(on_disk)) == (False, b"")
