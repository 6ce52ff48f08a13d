"""The driver tells a program's truncation from the kernel's own by inspecting the caller."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from keelfs.base.errors import FsError
from keelfs.fuseclient.kernel import callers
from keelfs.fuseclient.kernel.truncations import Truncations

INO, FH, PID = 2, 7, 0
RUNNING, IO_URING_ENTER = "running\n", "426 0x3 0x1\n"


@pytest.fixture
def syscall(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replace the reads of /proc/PID/syscall."""
    read = Mock(return_value=RUNNING)
    monkeypatch.setattr(callers, "_syscall_of", read)
    monkeypatch.setattr(callers, "_POLL_S", 0)
    return read


async def test_the_kernels_truncation_is_refused_even_if_the_writer_waits_long_for_a_cpu(syscall: Mock) -> None:
    syscall.side_effect = [*[RUNNING] * 50, f"{min(callers._WRITES)} 0x3\n"]
    with pytest.raises(FsError):
        await Truncations().check(INO, FH, PID)


async def test_the_wait_ends_for_a_caller_that_never_sleeps(syscall: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callers, "_TRUNCATION_TIMEOUT_S", 0.001)
    assert await callers.wants_truncation(PID) is None


async def test_the_wait_ends_early_for_a_caller_that_is_killed(syscall: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callers, "is_dying", lambda pid: syscall.call_count >= 50)
    assert await callers.wants_truncation(PID) is False
    assert syscall.call_count == 50


async def test_an_untraceable_caller_may_truncate_unless_it_is_killed(syscall: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    syscall.side_effect = PermissionError
    await Truncations().check(INO, FH, PID)
    assert syscall.call_count == 1
    monkeypatch.setattr(callers, "is_dying", lambda pid: True)
    with pytest.raises(FsError):
        await Truncations().check(INO, FH, PID)


@pytest.mark.parametrize(
    ("functions", "is_wanted"),
    [
        ("fuse_do_setattr fuse_direct_IO fuse_file_write_iter io_write", False),
        ("fuse_do_setattr fuse_setattr notify_change do_truncate io_ftruncate", True),
        ("fuse_do_setattr", None),
        ("", None),
    ],
)
async def test_the_stack_shows_whether_io_uring_writes_or_truncates(
    syscall: Mock, monkeypatch: pytest.MonkeyPatch, functions: str, is_wanted: bool | None
) -> None:
    syscall.return_value = IO_URING_ENTER
    stack = "".join(f"[<0>] {name}+0x1a/0x2b0 [fuse]\n" for name in functions.split())
    monkeypatch.setattr(callers, "_stack_of", AsyncMock(return_value=stack))
    assert await callers.wants_truncation(PID) is is_wanted
