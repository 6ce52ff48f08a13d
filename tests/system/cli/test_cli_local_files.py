"""What KeelFS writes outside the volume is private, whatever the umask."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.base.mount_table import mount_holding
from keelfs.config.mounted import log_path
from tests.kit.real.cluster import Cluster

pytestmark = [pytest.mark.full, pytest.mark.needs("fuse")]
_NAME, _DATA = "confidential-name", b"confidential data"


def reachable(top: Path) -> Iterator[tuple[Path, int]]:
    """Yield what other users can reach below a directory, with its mode."""
    for path in top.iterdir():
        if not path.is_symlink():
            yield path, (mode := path.lstat().st_mode)
            if stat.S_ISDIR(mode) and mode & 0o011:
                yield from reachable(path)


@pytest.mark.parametrize("umask", [0o022, 0])
def test_others_can_change_nothing_and_read_neither_logs_nor_names_nor_data(tmp_path: Path, umask: int) -> None:
    home, mount = tmp_path / "home", tmp_path / "mnt"
    for directory in (home, mount, home / "cache", home / "state", home / "site", home / "site/n1", home / "site/objects"):
        directory.mkdir(0o755)
    env = {name: value for name, value in os.environ.items() if not name.startswith(("KEELFS_", "XDG_STATE"))}
    env |= {"HOME": str(home), "KEELFS_CACHE_DIR": str(home / "cache"), "KEELFS_CACHE_FREE": "1%"}

    def keelfs(*words: object) -> None:
        command = [sys.executable, "-m", "keelfs", *map(str, words)]
        process = subprocess.run(command, env=env, umask=umask, capture_output=True, text=True, timeout=120, check=False)
        assert process.returncode == 0, process.stderr

    keelfs("up", "-d", home / "site")
    try:
        url = f"keel://{(home / 'site/address').read_text().strip()}/main"
        keelfs("mount", "-d", url, mount, "--state-dir", home / "state")
        try:
            (mount / _NAME).write_bytes(_DATA * 50_000)
            keelfs("volume", "dump", url, home / "dump")
            keelfs("format", f"{url}2", "--store", f"file://{home}/stores/second")
            keelfs("token", "create", url, "--out", home / "token")
            keelfs("volume", "key", "create", home / "key")
            found = [*reachable(home), (log_path(mount), log_path(mount).stat().st_mode)]
            assert [path for path, mode in found if mode & 0o022] == []
            readable = [path for path, mode in found if stat.S_ISREG(mode) and mode & 0o044]
            assert [path for path in readable if path.suffix in (".log", ".key") or path.parent == home] == []
            assert [path for path in readable if b"confidential" in path.read_bytes()] == []
            assert [path for path, _ in found if _NAME in path.name] == []
        finally:
            keelfs("umount", mount)
    finally:
        keelfs("down", home / "site")


def test_a_takeover_keeps_no_request_of_an_encrypted_volume_on_a_disk(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as state, Cluster(tmp_path) as cluster:
        if mount_holding(Path(state)).fstype == "tmpfs":
            pytest.skip("/var/tmp is not on a disk")
        cluster.keelfs("volume", "key", "create", key := tmp_path / "key")
        cluster.start("--key-file", key)
        mount = cluster.mount("mnt", "--key-file", key, "--state-dir", state)
        (mount / "file").write_bytes(_DATA)
        buffer = Path(state, "request").resolve()
        assert mount_holding(buffer).fstype == "tmpfs"
        cluster.keelfs("client", "upgrade", mount)
        assert ((mount / "file").read_bytes(), Path(state, "request").resolve()) == (_DATA, buffer)
        cluster.unmount("mnt")
        assert not buffer.exists()
