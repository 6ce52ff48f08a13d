"""Other users of a machine must not be able to break a command."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from keelfs.admin.doctor import scope
from keelfs.admin.mounting import unmounting
from keelfs.base.mount_table import mounted_at
from keelfs.config.target import MountTableEntry, keelfs_mounts


@pytest.mark.parametrize("name", [b"\xff", b"a\rb", b"a\x0cb", "a\u2028b".encode()])
def test_mountpoints_with_unusual_bytes_are_parsed(tmp_path, monkeypatch, name):
    table, path = tmp_path / "mountinfo", os.fsdecode(b"/" + name)
    table.write_bytes(b"36 35 0:52 / /%b rw - fuse.keelfs keel://host/vol rw\n" % name)
    real_open = Path.open
    monkeypatch.setattr(
        Path, "open", lambda self, *args, **kwargs: real_open(table if self.name == table.name else self, *args, **kwargs)
    )
    assert [str(mount.mountpoint) for mount in keelfs_mounts()] == [path]
    assert mounted_at(path)[:3] == ("0:52", path, "fuse.keelfs")
    assert unmounting._mountpoints(tmp_path, "0:52") == [path]


def test_doctor_reads_only_the_start_of_a_huge_address_file(tmp_path):
    with open(tmp_path / "address", "wb") as file:
        file.truncate(1 << 20)
    assert len(scope._listen_address(tmp_path / "meta")) <= 1024


@pytest.mark.usefixtures("deep_recursion")
def test_doctor_ignores_a_bogus_server_with_malformed_settings(tmp_path, monkeypatch):
    (tmp_path / scope.node_settings.FILE_NAME).write_text("[" * 4000)
    mount = MountTableEntry(tmp_path / "mnt", "keel://127.0.0.1:1/vol")
    monkeypatch.setattr(scope, "mount_of", lambda _: mount)
    monkeypatch.setattr(scope, "_running_servers", lambda: [tmp_path])
    doctor_scope = scope.scope_of(str(mount.mountpoint), "")
    assert (doctor_scope.mounts, doctor_scope.directories) == ((mount,), ())
