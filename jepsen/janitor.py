"""A watchdog process that cleans up if the harness dies: `python -m jepsen.janitor HOME PID`.

It waits until the pipe on its standard input closes. A harness that exits normally writes a line first. If that line is
missing, the janitor removes everything that the harness has created: processes on the lab's hosts, mounts, namespaces, and the
directory with the cluster's state.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import IO, Final

from jepsen import network
from jepsen.disk import thaw

_DONE: Final = b"done\n"


class Janitor:
    """The harness's handle on the janitor process."""

    def __init__(self, home: Path) -> None:
        """Start the janitor. This must happen before the harness enters the lab's network namespace."""
        command = [sys.executable, "-m", "jepsen.janitor", str(home), str(os.getpid())]
        self._child = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)

    def dismiss(self) -> None:
        """Let the janitor exit without cleaning up, because the harness has done so."""
        pipe: IO[bytes] | None = self._child.stdin
        assert pipe is not None
        pipe.write(_DONE)
        pipe.close()
        self._child.wait()


def clean(home: Path, owner: int) -> None:
    """Remove everything that the harness with the process ID `owner` has created."""
    unmount(home)  # first, because a process that is blocked in the kernel cannot exit
    network.remove_owned_by(owner)
    unmount(home)
    shutil.rmtree(home, ignore_errors=True)


def unmount(home: Path) -> None:
    """Force-unmount everything below `home`, innermost first. Thaw each disk first, because a frozen one blocks its writers."""
    for line in reversed(Path("/proc/self/mountinfo").read_text().splitlines()):
        mountpoint = line.split()[4]
        if mountpoint.startswith(f"{home}/"):
            if " - ext4 " in line:
                thaw(Path(mountpoint))
            subprocess.run(["umount", "-f", "-l", mountpoint], check=False, capture_output=True)


def main() -> None:
    home, owner = Path(sys.argv[1]), int(sys.argv[2])
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # on these signals the harness cleans up, and then dismisses the janitor
    if sys.stdin.buffer.read() != _DONE:
        clean(home, owner)


if __name__ == "__main__":
    main()
