"""Programs that were told to stay on one file system are stopped at a junction."""

from __future__ import annotations

import asyncio
import io
import subprocess
import tracemalloc
from unittest.mock import Mock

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
        pytest.param(b"find " + b"a" * 16_375 + b" -xdev", True, id="between two pieces"),
    ],
)
def test_options_that_keep_a_command_on_one_file_system_are_recognized(command: bytes, stays: bool) -> None:
    assert walks.stays_on_one_file_system(io.BytesIO(command.replace(b" ", b"\0") + b"\0")) == stays


def test_a_junction_stops_find_xdev_after_a_takeover_but_not_a_reused_pid(monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_checking_a_callers_huge_command_line_takes_little_memory() -> None:
    command = ["find", "-c", "echo; read", *["ab"] * 100_000, "-xdev"]
    with subprocess.Popen(command, executable="bash", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as walker:
        assert walker.stdout is not None
        walker.stdout.readline()
        tracemalloc.start()
        try:
            with pytest.raises(FsError, match="one file system"):
                asyncio.run(walks.Walks().check(walker.pid, "above"))
            assert tracemalloc.get_traced_memory()[1] < 2 << 20
        finally:
            tracemalloc.stop()


@pytest.mark.parametrize(("arguments", "is_paced"), [(10, False), (100_000, True)])
def test_parsing_a_callers_command_line_is_rate_limited_only_if_the_line_is_long(
    monkeypatch: pytest.MonkeyPatch, arguments: int, is_paced: bool
) -> None:
    monkeypatch.setattr(walks, "_PACE", pace := Mock())
    assert not walks.stays_on_one_file_system(io.BytesIO(b"rm" + b"\0a" * arguments))
    assert pace.take.called == is_paced
