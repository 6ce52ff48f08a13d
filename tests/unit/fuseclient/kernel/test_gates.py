"""Which callers wait at the gate of a directory."""

from __future__ import annotations

import asyncio
import math

import pytest

from keelfs.fuseclient.kernel import gates
from keelfs.fuseclient.kernel.callers import parse_walking
from tests.kit.waiting import DEADLINE_S


@pytest.mark.parametrize(
    ("functions", "is_walking"),
    [
        ("fuse_permission link_path_walk.part.0 filename_parentat do_syscall_64", True),
        ("fuse_permission may_delete vfs_unlink do_syscall_64", False),
        ("fuse_permission lookup_one_unlocked ovl_lookup do_syscall_64", None),
        ("fuse_permission", None),
        ("", None),
    ],
)
def test_a_kernel_stack_is_classified_as_inside_a_path_walk_outside_or_unknown(functions: str, is_walking: bool | None) -> None:
    assert parse_walking("".join(f"[<0>] {name}+0x1/0x2\n" for name in functions.split())) is is_walking


async def test_an_unidentified_caller_waits_a_limited_time_for_a_blocked_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller may hold the directory's lock, so it must not wait forever."""
    monkeypatch.setattr(gates, "CACHED_S", 0.01)
    invalidated: list[int] = []
    blocked = gates.Gates(lambda: [asyncio.Future()], invalidated.append)
    blocked.add(9, is_first=True)
    blocked.close()
    await asyncio.wait_for(blocked.wait(9, 0, math.inf), DEADLINE_S)
    assert invalidated == list(blocked.closed) == [9]
    assert gates.monotonic() > blocked.closed[9] + gates.CACHED_S / 2
