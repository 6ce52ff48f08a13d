"""What a short READ does if the child process of a size reset fails or hangs."""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, patch

import pytest

from keelfs.base.errors import FsError
from keelfs.fuseclient.kernel import size_resets
from keelfs.fuseclient.kernel.loop import KernelDriver
from keelfs.fuseclient.kernel.protocol import ROOT_ID, Opcode
from keelfs.fuseclient.kernel.size_resets import SizeResets

INO = 7


def resets_with(run_child: AsyncMock) -> SizeResets:
    return SizeResets(MagicMock(files=MagicMock(run_child=run_child, start_barrier=lambda ino: None)), MagicMock())


@pytest.mark.parametrize(
    "failure",
    [
        OSError(errno.EAGAIN, "too many processes"),
        OSError(errno.EMFILE, "too many open files"),
        subprocess.CalledProcessError(-signal.SIGKILL, "python"),
        subprocess.CalledProcessError(errno.EIO, "python"),
        subprocess.TimeoutExpired("python", 10),
        RuntimeError("can't start new thread"),
    ],
    ids=["fork", "pipe", "killed", "outage", "timeout", "thread"],
)
async def test_a_transient_failure_costs_one_read_and_leaves_resets_possible(failure: Exception) -> None:
    """Regression: after one failed fork, readers of an open log could get zeros at each later rotation."""
    resets = resets_with(AsyncMock(side_effect=failure))
    with pytest.raises(FsError) as raised:
        await resets.hold_read(INO, lambda: False)
    assert raised.value.errno == errno.EINTR
    assert not resets.impossible


async def test_a_read_goes_on_if_the_child_cannot_reach_the_file(tmp_path: Path) -> None:
    def run_child(program: str, ino: int, name: bytes) -> None:
        subprocess.run([sys.executable, "-I", "-S", "-c", program], input=bytes(tmp_path / "missing"), check=True)

    resets = resets_with(AsyncMock(side_effect=run_child))
    await resets.hold_read(INO, lambda: False)
    assert resets.impossible == {INO}


async def test_a_read_releases_its_page_if_the_child_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a child that waited for the READ's page could not be killed, so both waited forever."""
    monkeypatch.setattr(size_resets, "CHILD_TIMEOUT_S", 0.01)
    page = asyncio.Event()

    async def run_child(program: str, ino: int, name: bytes) -> None:
        await page.wait()

    resets = resets_with(AsyncMock(side_effect=run_child))
    with pytest.raises(FsError) as raised:
        await resets.hold_read(INO, lambda: False)
    page.set()
    await resets._resets[INO].child
    assert raised.value.errno == errno.EINTR


async def test_a_read_releases_its_page_if_the_root_stays_locked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a link in the root waited for the page, and steady appends kept the READ waiting until the timeout."""
    monkeypatch.setattr(size_resets, "DEFER_S", 0)
    monkeypatch.setattr(size_resets, "CHILD_TIMEOUT_S", 3600)
    root = asyncio.get_running_loop().create_future()

    async def run_child(program: str, ino: int, name: bytes) -> None:
        await root

    resets = SizeResets(MagicMock(files=MagicMock(run_child=run_child, start_barrier={ROOT_ID: root}.get)), MagicMock())
    with pytest.raises(FsError) as raised:
        await resets.hold_read(INO, lambda: True)
    root.set_result(None)
    await resets._resets[INO].child
    assert raised.value.errno == errno.EINTR


@pytest.mark.parametrize(
    ("access", "writer_count", "is_voided"),
    [(os.O_WRONLY, 2, False), (os.O_RDWR, 1, False), (os.O_RDWR, 2, True), (os.O_RDONLY, 1, True)],
)
def test_only_a_seek_gets_the_smaller_size_of_a_locked_file(access: int, writer_count: int, is_voided: bool) -> None:
    """Regression: a read through O_RDWR passed for a seek while an appender held the lock, and then cleared appended data."""
    notifier, operations = MagicMock(ends=MagicMock(old_sizes={INO: 14_000})), MagicMock()
    operations.io.writer_count.return_value = writer_count
    attr = MagicMock(ino=INO)
    with patch.object(size_resets, "size_of", return_value=700):
        SizeResets(notifier, operations).void_smaller_size(attr, read_end=4096, fh=access)
    assert notifier.void_answers.called == is_voided


@pytest.mark.parametrize(
    ("name", "read_bytes", "is_direct", "is_voided"),
    [
        (b"log", 8192, False, True),
        (b"log", 4096, False, False),
        (b"log", 8192, True, False),
        (b"of a lock", 8192, False, False),
    ],
)
def test_a_lookup_is_voided_only_for_a_read_of_pages_beyond_the_new_end(
    name: bytes, read_bytes: int, is_direct: bool, is_voided: bool
) -> None:
    """The lookup by which a lock lowers the size is never voided, or RWF_APPEND would leave a hole."""
    notifier = MagicMock(ends=MagicMock(old_sizes={INO: 14_000}))
    driver = MagicMock(_old_sizes=notifier.ends.old_sizes)
    driver._ctx = MagicMock(aliases={b"of a lock": INO}, resets=SizeResets(notifier, MagicMock()))
    driver._pending_of.return_value = [MagicMock(offset=0, size=read_bytes, is_direct=is_direct)]
    request = MagicMock()
    request.name = name
    with patch.object(size_resets, "size_of", return_value=4096):
        KernelDriver._void_smaller_sizes(driver, MagicMock(opcode=Opcode.LOOKUP), request, MagicMock(ino=INO))
    assert notifier.void_answers.called == is_voided
