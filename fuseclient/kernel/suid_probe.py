"""Finds out whether execve(2) checks a program's permissions again before it grants privileges, as programs.py needs.

That check came with the fix for CVE-2024-43882, which distributions have backported, and which no flag announces.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Final

from keelfs.base import libc

_OWNER: Final = 65534
_POLL_S: Final = 0.001
_MNT_DETACH: Final = 2


def exec_checks_again() -> bool:
    """Return whether a set-user-ID program that stops being executable while it starts gets no privileges.

    Returns False if this process cannot try that, which takes root.
    """
    with contextlib.suppress(OSError), tempfile.TemporaryDirectory(prefix="keelfs-suid-") as directory:
        libc.call("mount", b"keelfs-suid", os.fsencode(directory), b"tmpfs", 0, b"mode=700")  # /tmp may have nosuid
        try:
            program = Path(shutil.copy("/usr/bin/id", directory))
            os.chown(program, _OWNER, 0)
            return _user_of(program, 0o4755) == b"%d" % _OWNER and _user_of(program, 0o4644) == b"0"
        finally:
            libc.call("umount2", os.fsencode(directory), _MNT_DETACH)
    return False


def _user_of(program: Path, later_mode: int) -> bytes:
    """Run a set-user-ID copy of id(1), change its mode after execve's first check, and return the user that it prints."""
    program.chmod(0o4755)
    with open(program, "rb") as file:
        # A lease holds up an open after its permission check (fcntl(2)). SIGURG is ignored by default, unlike SIGIO.
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        child = subprocess.Popen(["/usr/bin/env", program, "-u"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        while fcntl.fcntl(file, fcntl.F_GETLEASE) == fcntl.F_WRLCK and child.poll() is None:
            time.sleep(_POLL_S)
        program.chmod(later_mode)
    return child.communicate()[0].strip()
