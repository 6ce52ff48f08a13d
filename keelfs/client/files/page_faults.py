"""Tells the READ of a page fault from that of read(2).

Linux sends the same request for both, and none for mmap(2) or for a store into a mapped page. Only /proc shows what the caller
is doing, and only to a mount that may trace it.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from keelfs.client.files.permission import is_valid_pid

#: Reading a process's maps takes a lock, which the process may hold until its READ is answered.
_ANSWER_S: Final = 1.0
_LOW_BITS: Final = 0xFFFF_FFFF  # a mount may show only these bits of an inode number


async def is_in_writable_mapping(thread: int, ino: int) -> bool | None:
    """Whether the thread waits in a page fault, and has mapped the file shared and writable. None if that is unknown."""
    if not is_valid_pid(thread):
        return None
    # asyncio.timeout needs a task, and a driver may begin a request without one.
    inspecting = asyncio.get_running_loop().run_in_executor(None, _inspect, Path(f"/proc/{thread}"), ino)
    await asyncio.wait([inspecting], timeout=_ANSWER_S)
    return inspecting.result() if inspecting.done() else None


def _inspect(proc: Path, ino: int) -> bool | None:
    try:
        # This has "running", "NUMBER ARGUMENTS... SP PC" in a system call, or else "-1 SP PC". Workers of io_uring have no PC.
        state = (proc / "syscall").read_bytes().split()
        if len(state) < 3 or not int(state[-1], 16) or any(_is_descriptor_of(proc, word, ino) for word in state[1:-2][:2]):
            return False
        mappings = [line.split(maxsplit=5) for line in (proc / "maps").read_bytes().split(b"\n") if line]
    except OSError:  # the thread has exited, or this process may not trace it
        return None
    if not any(fields[1][1::2] == b"ws" and not (int(fields[4]) ^ ino) & _LOW_BITS for fields in mappings):
        return False
    # A system call has page faults too, for example if it reads another file into the mapping.
    return True if state[0] == b"-1" else None


def _is_descriptor_of(proc: Path, argument: bytes, ino: int) -> bool:
    """Whether a system call's argument is a descriptor of the file. Linux shows that since 5.14."""
    try:
        lines = (proc / "fdinfo" / str(int(argument, 16))).read_bytes().splitlines()
    except FileNotFoundError:
        return False
    return any(line.startswith(b"ino:") and not (int(line[4:]) ^ ino) & _LOW_BITS for line in lines)
