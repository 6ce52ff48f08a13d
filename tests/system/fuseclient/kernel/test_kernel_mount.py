"""Mounting and unmounting: every refusal says what to do, and users other than root can mount."""

from __future__ import annotations

import ctypes
import errno
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from keelfs.base.mount_table import mounted_at
from keelfs.fuseclient.kernel import mount as m
from keelfs.fuseclient.kernel.mount import MountError, MountOptions, check_mountpoint, mount, unmount

ROOT = Path(__file__).parents[4]


def fake_fusermount(directory: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    """Replace fusermount3, through which ordinary users mount, with a shell script."""
    program = directory / "bin" / "fusermount3"
    program.parent.mkdir()
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent))


def test_a_missing_mountpoint_is_refused_with_a_mkdir_hint(tmp_path: Path) -> None:
    with pytest.raises(MountError, match=r"does not exist; create the directory first: mkdir -p .*/none"):
        check_mountpoint(tmp_path / "none", MountOptions())


def test_a_mountpoint_that_is_not_a_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(MountError, match="is not a directory"):
        check_mountpoint(tmp_path / "file", MountOptions())
    with pytest.raises(MountError, match="not a directory"):
        check_mountpoint(tmp_path / "file" / "below", MountOptions())


def test_a_non_empty_mountpoint_needs_the_nonempty_option(tmp_path: Path) -> None:
    (tmp_path / "precious").touch()
    with pytest.raises(MountError, match=r"not empty \(it holds 'precious'.*nonempty"):
        check_mountpoint(tmp_path, MountOptions())
    assert check_mountpoint(tmp_path, MountOptions(nonempty=True)) == str(tmp_path)


def test_a_mountpoint_that_is_already_mounted_is_refused() -> None:
    with pytest.raises(MountError, match=r"/proc is already a mount \(proc\)"):
        check_mountpoint("/proc", MountOptions())


def test_a_symlinked_mountpoint_resolves_to_its_directory(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    assert check_mountpoint(tmp_path / "link", MountOptions()) == str(tmp_path / "real")


@pytest.mark.parametrize("root", [True, False])
def test_a_missing_fuse_device_is_reported_with_a_modprobe_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, root: bool
) -> None:
    monkeypatch.setattr(m, "DEVICE", str(tmp_path / "fuse"))
    monkeypatch.setattr(os, "geteuid", lambda: 0 if root else 1000)
    fake_fusermount(tmp_path, monkeypatch, "exit 0")
    (tmp_path / "mnt").mkdir()
    with pytest.raises(MountError, match=r"does not exist; load the kernel module \(modprobe fuse\)"):
        mount(tmp_path / "mnt")


def test_a_missing_fusermount3_is_reported_with_an_install_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(MountError, match="install the package fuse3"):
        mount(tmp_path)


def test_mounting_fails_if_fusermount3_passes_no_descriptor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    fake_fusermount(tmp_path, monkeypatch, "exit 0")
    monkeypatch.setattr(m, "DEVICE", "/dev/null")
    (tmp_path / "mnt").mkdir()
    with pytest.raises(MountError, match="passed no descriptor"):
        mount(tmp_path / "mnt")


REFUSALS = {errno.EPERM: "CAP_SYS_ADMIN", errno.ENODEV: "modprobe fuse", errno.ENOMEM: r"/\S+: Cannot allocate memory$"}


@pytest.mark.parametrize(("code", "message"), REFUSALS.items())
def test_mount_errors_from_the_kernel_come_with_a_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, message: str
) -> None:
    def refuse(*_: object) -> int:
        ctypes.set_errno(code)
        return -1

    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(m, "DEVICE", "/dev/null")
    monkeypatch.setattr("keelfs.base.libc._LIBC", SimpleNamespace(mount=refuse))
    with pytest.raises(MountError, match=message):
        mount(tmp_path)


def test_commas_in_the_source_do_not_become_options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(m, "DEVICE", "/dev/null")
    fake_fusermount(tmp_path, monkeypatch, """printf '%s ' "$@" >&2; exit 1""")
    (tmp_path / "mnt").mkdir()
    with pytest.raises(MountError) as refused:
        mount(tmp_path / "mnt", MountOptions(fsname="keel://a,b/v\\"))
    assert "fsname=keel://a\\,b/v\\\\," in str(refused.value)


def test_paths_with_spaces_are_found_in_mountinfo(monkeypatch: pytest.MonkeyPatch) -> None:
    line = "36 35 0:52 / /a\\040b\\134c rw,nosuid - fuse.keelfs keel://host/vol rw\n"
    monkeypatch.setattr(Path, "read_bytes", lambda _: line.encode())
    expected = ("0:52", "/a b\\c", "fuse.keelfs", ("rw", "rw", "nosuid"), "keel://host/vol", "/", False, "36", "35")
    assert mounted_at("/a b\\c") == expected


def test_unmounting_a_path_that_is_not_mounted_fails(tmp_path: Path) -> None:
    with pytest.raises(MountError, match="is not a mount"):
        unmount(tmp_path)


@pytest.mark.needs("fuse")
def test_mount_applies_its_options_and_unmount_is_idempotent(tmp_path: Path) -> None:
    path = tmp_path / "with blank"
    path.mkdir()
    mounted = mount(path, MountOptions(fsname="keel://x/y", read_only=True))
    mount_entry = mounted_at(str(path))
    assert mount_entry is not None
    assert (mount_entry.fstype, mount_entry.device) == ("fuse.keelfs", mounted.device)
    options = subprocess.run(["findmnt", "-no", "SOURCE,OPTIONS", path], capture_output=True, text=True, check=True).stdout
    assert options.startswith("keel://x/y")
    for word in ("ro", "nosuid", "nodev", "allow_other", "default_permissions", "max_read=4194304"):
        assert word in options.replace(" ", ",").strip().split(",")
    assert not os.get_inheritable(mounted.fd)
    mounted.unmount()
    mounted.unmount()
    assert mounted_at(str(path)) is None
    mounted.close()
    mounted.close()
    path.rmdir()


@pytest.mark.needs("fuse")
def test_the_mount_of_a_dead_process_is_reported_and_can_be_removed(tmp_path: Path) -> None:
    mounted = mount(tmp_path)
    mounted.close()
    try:
        with pytest.raises(MountError, match=r"whose process has died; remove it with: fusermount3 -uz"):
            check_mountpoint(tmp_path, MountOptions())
    finally:
        unmount(tmp_path)  # pytest cannot clean up around a dead mount
    assert check_mountpoint(tmp_path, MountOptions()) == str(tmp_path)


AS_NOBODY = """
import asyncio, os, sys
sys.path.insert(0, sys.argv[2])
from tests.kit.client.toy_filesystem import ToyFilesystem
from keelfs.base.errors import ClientError
from keelfs.fuseclient.kernel.loop import KernelDriver
from keelfs.fuseclient.kernel.mount import MountOptions, mount

async def main():
    assert os.geteuid() == 65534
    try:
        mount(sys.argv[1])
    except ClientError as error:
        print(error)
    mounted = mount(sys.argv[1], MountOptions(allow_other=False))
    driver = KernelDriver(mounted.fd, ToyFilesystem(), mount=mounted)
    serving = asyncio.ensure_future(driver.serve())
    await driver.ready.wait()
    mounted.set_read_ahead()
    def use():
        path = os.path.join(sys.argv[1], "file")
        with open(path, "w") as f:
            f.write("mine")
        with open(path) as f:
            return f.read(), os.stat(path).st_uid, open("/proc/self/mountinfo").read().count("fuse.keelfs")
    print(await asyncio.to_thread(use))
    await driver.stop()
    await serving
    print("still mounted" if os.path.ismount(sys.argv[1]) else "unmounted")

asyncio.run(main())
"""


#: /dev/fuse is normally accessible to all users, but not in some containers. So the test makes it accessible in a private mount
#: namespace.
OPEN_DEVICE = """
set -e
mknod $0/fuse c 10 229
chmod 666 $0/fuse
mount --bind $0/fuse /dev/fuse
exec setpriv --reuid=65534 --regid=65534 --clear-groups "$@"
"""


@pytest.mark.needs("fuse")
def test_a_plain_user_can_mount_through_fusermount3(tmp_path: Path) -> None:
    for parent in (tmp_path, *tmp_path.parents):
        if parent.stat().st_mode & 0o5 != 0o5:
            parent.chmod(parent.stat().st_mode | 0o5)
    path = tmp_path / "mnt"
    path.mkdir()
    os.chown(path, 65534, 65534)
    server = [sys.executable, "-B", "-c", AS_NOBODY, str(path), str(ROOT)]
    process = subprocess.run(
        ["unshare", "-m", "sh", "-c", OPEN_DEVICE, str(tmp_path), *server],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    refusal, file_report, final_state = process.stdout.splitlines()
    assert "user_allow_other" in refusal
    assert "mount without allow_other" in refusal
    assert file_report.startswith("('mine', 65534, ")
    assert final_state == "unmounted"


@pytest.mark.parametrize(("limit", "kib"), [(None, 1024), ("32\n", 1024), ("512\n", 2048), ("65535\n", 4096)])
def test_read_ahead_follows_the_kernels_maximum_request_size(tmp_path: Path, limit: str | None, kib: int) -> None:
    if limit is not None:
        (tmp_path / "limit").write_text(limit)
    assert m.read_ahead_kib(tmp_path / "limit") == kib
