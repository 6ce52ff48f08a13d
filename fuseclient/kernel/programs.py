"""Closes a race in execve(2) of set-id programs: the file may be changed between its open and the change of credentials.

execve(2) opens the program, reads its first bytes, and takes the new credentials from the cached mode. If the file is written
to in between, it loses its set-id bits, and the cached mode is out of date.

After reading the mode, the kernel checks again whether the caller may execute the file. If that check fails, the credentials
stay unchanged (on other kernels, suid_probe.py forbids `suid`). Attributes with set-id bits are never cached
(replies.py), so the check sends a GETATTR. It is the first GETATTR without a file handle that the thread sends after the open.
The driver fails this request if the set-id bits are gone.
"""

from __future__ import annotations


class Programs:
    """Tracks the set-id programs that are being started, by thread.

    All threads outside our PID namespace have the ID 0, and cannot be told apart. Their programs therefore count as starting
    until the file is closed.
    """

    __slots__ = ("_by_handle", "_starting")

    def __init__(self) -> None:
        self._starting: dict[tuple[int, int], int] = {}  # (inode, thread) -> how many handles
        self._by_handle: dict[int, tuple[int, int]] = {}

    def __bool__(self) -> bool:
        return bool(self._starting)

    def opened(self, ino: int, fh: int, pid: int) -> None:
        key = self._by_handle[fh] = (ino, pid)
        self._starting[key] = self._starting.get(key, 0) + 1

    def closed(self, fh: int) -> None:
        key = self._by_handle.pop(fh, None)
        if key is not None and key in self._starting:
            self._starting[key] -= 1
            if not self._starting[key]:
                del self._starting[key]

    def take_exec_check(self, ino: int, pid: int) -> bool:
        """Whether this GETATTR may be the check that determines the credentials. True only once, unless `pid` is 0."""
        key = (ino, pid)
        if pid == 0:
            return key in self._starting
        return self._starting.pop(key, None) is not None
