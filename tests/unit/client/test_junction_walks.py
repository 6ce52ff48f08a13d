"""Which processes are stopped at a junction."""

from __future__ import annotations

import asyncio
import subprocess

import pytest

from keelfs.base.errors import FsError
from keelfs.client.junctions import walks


@pytest.mark.parametrize(
    ("command", "stays"),
    [
        (b"/bin/rm -rf tree --one", True),
        (b"rm -rf tree", False),
        (b"find . -mount -delete", True),
        (b"find . -xtype l", False),
        (b"rsync --server -logDtprxe.iLsfxCIvu . tree", True),
        (b"rsync --server -logDtpre.iLsfxCIvu . tree", False),
        (b"rsync -aX --exclude x a b", False),
        (b"ls -x", False),
        (b"", False),
    ],
)
def test_options_are_recognized(command: bytes, stays: bool) -> None:
    assert walks.stays_on_one_file_system(command.split(b" ")) == stays


def test_a_walk_is_stopped_after_a_takeover_but_not_for_a_reused_number(monkeypatch: pytest.MonkeyPatch) -> None:
    command = ["find", "-c", "echo; read", "-xdev"]
    with subprocess.Popen(command, executable="bash", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as walker:
        assert walker.stdout is not None
        walker.stdout.readline()
        with pytest.raises(FsError, match="one file system"):
            asyncio.run(walks.Walks().check(walker.pid, "above"))
        monkeypatch.setattr(walks, "_uptime_s", lambda: 0.0)
        earlier = walks.Walks()
        earlier.note(walker.pid, "above")
        asyncio.run(earlier.check(walker.pid, "above"))
