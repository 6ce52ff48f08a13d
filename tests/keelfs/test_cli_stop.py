"""`keelfs down` ends everything that runs in a directory, however it was started or left behind."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from keelfs.admin.node.free_ports import free_port_pair
from keelfs.admin.node.local_plan import holder
from tests.cluster import keelfs
from tests.waiting import wait_for


def test_up(home: Path) -> None:
    keelfs("up", "--background", home / "data", home / "mnt")
    (home / "mnt" / "file").write_bytes(b"stays")
    again = keelfs("up", "--background", home / "data", home / "other", check=False)
    assert again.returncode != 0
    assert "keelfs down" in again.stderr
    keelfs("down", home / "data")
    assert not (home / "mnt").is_mount()
    assert holder(home / "data/meta/state/keelfs.lock") is None
    assert "nothing runs" in keelfs("down", home / "data", check=False).stderr

    keelfs("up", "--background", home / "data", home / "mnt")
    assert (home / "mnt" / "file").read_bytes() == b"stays"
    supervisor = holder(home / "data/up.lock")
    assert supervisor is not None
    os.kill(supervisor, signal.SIGKILL)
    wait_for(lambda: holder(home / "data/up.lock") is None, "the end of the supervisor")
    ended = keelfs("down", home / "data").stderr
    assert str(home / "mnt") in ended
    assert "the server in" in ended
    assert not (home / "mnt").is_mount()
    assert holder(home / "data/meta/state/keelfs.lock") is None


def test_server(home: Path) -> None:
    keelfs("server", "--background", "--data", home / "node", "--listen", f"127.0.0.1:{free_port_pair()}")
    assert holder(home / "node/state/keelfs.lock") is not None
    keelfs("down", home / "node")
    assert holder(home / "node/state/keelfs.lock") is None


def test_a_directory_of_something_else(home: Path) -> None:
    done = keelfs("down", home, check=False)
    assert done.returncode == 2
    assert "is not a directory of" in done.stderr


def test_nothing_is_stopped_while_another_mount_is_in_use(home: Path) -> None:
    """Its programs would hang without the server."""
    keelfs("up", "--background", home / "data", home / "mnt")
    address = (home / "data" / "address").read_text().strip()
    (home / "second").mkdir()
    keelfs("mount", "--background", f"keel://{address}/main", home / "second")
    with open(home / "second" / "file", "w"):
        done = keelfs("down", home / "data", check=False)
        assert done.returncode != 0
        assert "is in use" in done.stderr
        assert (home / "mnt").is_mount()
        assert (home / "second" / "file").exists()
    keelfs("down", home / "data")
    assert not (home / "second").is_mount()
    assert not (home / "mnt").is_mount()
