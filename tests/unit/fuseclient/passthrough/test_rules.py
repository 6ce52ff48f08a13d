"""Passthrough without a mount: the local file of a copy, its directory, and the broker."""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import socket
import time
from unittest import mock

import pytest

from keelfs.fuseclient.passthrough.broker import BROKER_SOCKET, Broker, BrokerClient
from keelfs.fuseclient.passthrough.copy_file import FOR_KERNEL, CopyFile
from keelfs.fuseclient.passthrough.directory import ABANDONED_S, CopyDirectory, new_path
from keelfs.fuseclient.takeover import descriptors
from tests.kit.waiting import wait_for


def test_a_mapped_backing_file_is_still_in_use_after_its_descriptor_is_closed(home):
    local = CopyFile(home / "7", is_new=True)
    local.write(0, [b"x"])
    with local.for_kernel():
        assert not local.has_users()
    with (home / "7").open("rb") as file:
        mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    with mapping:
        assert local.has_users()
    local.close()


def test_a_copy_does_not_count_as_in_memory_if_the_kernel_will_not_say(home):
    local = CopyFile(home / "7", is_new=True)
    local.write(0, [b"x"])
    with mock.patch("keelfs.base.libc.call", side_effect=OSError(errno.EPERM, "seccomp")):
        assert local.evicted_segments() == [0]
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
