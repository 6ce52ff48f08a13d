"""Passthrough without a mount: file layouts, the local file of a copy, and its directory."""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import socket
import time
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.fuseclient.passthrough.broker import BROKER_SOCKET, Broker, BrokerClient
from keelfs.fuseclient.passthrough.copy_file import FOR_KERNEL, SEGMENT_BYTES, CopyFile
from keelfs.fuseclient.passthrough.directory import ABANDONED_S, CopyDirectory, new_path
from keelfs.fuseclient.passthrough.layout import FileLayout, LayoutExtent, differences
from keelfs.fuseclient.takeover import descriptors
from tests.kit.waiting import wait_for

SOURCES = st.lists(st.none() | st.tuples(st.integers(1, 2), st.integers(0, 1)), max_size=12)


def layout_of(sources: list[tuple[int, int] | None]) -> FileLayout:
    """Return a layout in which each source covers three bytes. None is a hole."""
    return FileLayout(
        3 * len(sources), tuple(LayoutExtent(3 * n, 3 * n + 3, *source) for n, source in enumerate(sources) if source)
    )


@pytest.mark.full
@given(SOURCES, SOURCES)
def test_comparing_file_layouts_yields_exactly_the_bytes_whose_source_differs(old, new):
    def at(sources, offset):
        return sources[offset // 3] if offset < 3 * len(sources) else None

    differing = [offset for start, end in differences(layout_of(old), layout_of(new)) for offset in range(start, end)]
    assert differing == [offset for offset in range(40) if at(old, offset) != at(new, offset)]
    assert (layout_of(old).digest() == layout_of(new).digest()) == (old == new)


def scribble(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        mapping[offset : offset + len(data)] = data


def test_a_passthrough_copy_counts_as_modified_only_by_writes_that_bypass_the_mount(home):
    local = CopyFile(home / "7", is_new=True)
    local.write(0, os.urandom(3 * SEGMENT_BYTES), overrides=False)
    local.expose()
    local.write(SEGMENT_BYTES - 5, b"across a border", overrides=False)
    local.resize(2 * SEGMENT_BYTES + 10)
    local.resize(5 * SEGMENT_BYTES)
    local.write(6 * SEGMENT_BYTES + 1, b"beyond the end", overrides=True)
    assert (local.changed(0, 8 * SEGMENT_BYTES), local.is_touched) == ([], False)

    scribble(home / "7", SEGMENT_BYTES + 100, b"mapped")
    local.write(SEGMENT_BYTES + 98, b"from elsewhere", overrides=False)
    local.write(SEGMENT_BYTES + 106, b" and written", overrides=True)
    [(base, segment)] = local.changed(0, 8 * SEGMENT_BYTES)
    assert (base, segment[100:118], local.is_touched) == (SEGMENT_BYTES, b"mapped and written", True)
    local.accept(base, segment)
    assert local.changed(0, 8 * SEGMENT_BYTES) == []
    local.close()


def test_a_mapped_backing_file_is_still_in_use_after_its_descriptor_is_closed(home):
    local = CopyFile(home / "7", is_new=True)
    local.write(0, b"x", overrides=False)
    for mode, access in (("rb", mmap.ACCESS_READ), ("r+b", mmap.ACCESS_WRITE)):
        with local.for_kernel():
            assert not local.has_users()
        with (home / "7").open(mode) as file:
            mapping = mmap.mmap(file.fileno(), 0, access=access)
        with mapping:
            assert (local.has_users(), local.has_users(writers=True)) == (True, mode == "r+b")
    local.close()


def test_only_the_directories_of_dead_mounts_are_removed(home):
    own, frozen, between_workers, dead = (CopyDirectory(new_path(home)) for _ in range(4))
    own.renew()
    frozen.renew()
    between_workers.path.mkdir()
    (dead.path / "7").mkdir(parents=True)
    for old in (own, frozen, dead):
        os.utime(old.path, (0, time.time() - 2 * ABANDONED_S))
    own.sweep(time.time())
    assert set(own.path.parent.iterdir()) == {own.path, frozen.path, between_workers.path}
    own.remove()
    frozen.remove()


def test_a_sweep_skips_directories_that_no_mount_created(home):
    own, photos = CopyDirectory(new_path(home)), home / "copies" / "photos"
    photos.mkdir(parents=True)
    own.sweep(time.time() + 2 * ABANDONED_S)
    assert photos.exists()


@pytest.mark.full
def test_exposing_a_backing_file_to_the_kernel_does_not_read_its_holes(home):
    local, far = CopyFile(home / "7", is_new=True), 1000 * SEGMENT_BYTES
    local.write(0, b"first", overrides=False)
    local.write(far + SEGMENT_BYTES - 2, b"across a border", overrides=False)
    local.resize(2 * far)
    with mock.patch.object(local, "read", wraps=local.read) as read:
        local.expose()
    assert read.call_count < 100  # a file system may allocate more than was written
    scribble(home / "7", 500 * SEGMENT_BYTES, b"mapped")
    assert [base for base, _ in local.changed(0, 2 * far)] == [500 * SEGMENT_BYTES]
    local.close()


def test_the_broker_registers_only_new_files_that_the_mount_may_write(home, monkeypatch):
    monkeypatch.setattr("keelfs.fuseclient.passthrough.broker._REQUEST_S", 60)
    registrar, client = mock.Mock(**{"register.return_value": 5}), BrokerClient(home)
    (home / "new").touch()
    (home / "old").write_bytes(b"x")

    def register(name: str, flags: int) -> int:
        fd = os.open(home / name, flags)
        try:
            return client.register(fd)
        finally:
            os.close(fd)

    with contextlib.closing(Broker(home, registrar, os.geteuid())):
        for name, flags in (("old", FOR_KERNEL), ("new", os.O_RDONLY | os.O_DIRECT), ("new", os.O_PATH), ("new", os.O_ACCMODE)):
            with pytest.raises(PermissionError):
                register(name, flags)
        with descriptors.connect(home / BROKER_SOCKET, 60) as connection:
            connection.sendall(b"x")
        assert register("new", FOR_KERNEL) == 5
        client.unregister(5)
        if not os.geteuid():
            os.chown(home / "new", 1, 1)
            with pytest.raises(PermissionError):
                register("new", FOR_KERNEL)
    assert registrar.mock_calls == [mock.call.register(mock.ANY), mock.call.unregister(5)]


def test_a_broker_out_of_descriptors_backs_off_and_recovers(home, monkeypatch):
    monkeypatch.setattr("keelfs.fuseclient.passthrough.broker._REQUEST_S", 60)
    tries_s = []

    def refuse(listener: socket.socket) -> None:
        tries_s.append(time.monotonic())
        raise OSError(errno.EMFILE, "no descriptors")

    registrar = mock.Mock()
    with contextlib.ExitStack() as stack:
        with mock.patch.object(socket.socket, "accept", refuse):
            stack.callback(Broker(home, registrar, os.geteuid()).close)
            wait_for(lambda: len(tries_s) > 2, "three tries")
        BrokerClient(home).unregister(5)
    assert tries_s[2] - tries_s[0] >= descriptors.ACCEPT_PAUSE_S
    assert registrar.mock_calls == [mock.call.unregister(5)]
