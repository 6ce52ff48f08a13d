"""The process that owns a cluster: `python -m tests.kubernetes.harness.keeper DIRECTORY`.

Its child is PID 1 of new PID, mount and network namespaces, called the *site*. Everything else runs in the site, and dies with
that child. The keeper prints the child's PID. It removes the cluster and the directory on SIGTERM, or when its standard input
is a pipe that gets closed. So it cleans up even after a SIGKILL of pytest.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import stat
import sys
import threading
from pathlib import Path
from typing import NoReturn

from tests.kubernetes.harness import linux

_STOP_SIGNALS = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP}


def _drop_foreign_mounts(needed: list[Path]) -> None:
    """Detach the mounts that the cluster does not need.

    A new namespace has a copy of every mount, and a copy would keep another test's file system alive after its unmount.
    """
    for mount in sorted(linux.mounts(), key=lambda mount: len(mount.point.parts)):
        system = any(mount.point.is_relative_to(top) for top in ("/proc", "/sys", "/dev", "/etc", "/usr"))
        if not system and not any(path.is_relative_to(mount.point) for path in needed):
            with contextlib.suppress(OSError):  # already detached with its parent
                linux.detach(mount.point)


def _site(needed: list[Path]) -> NoReturn:
    linux.die_with_parent()
    linux.unshare(linux.NEW_MOUNTS | linux.NEW_NETWORK)
    linux.mount("none", "/", flags=linux.RECURSIVE | linux.PRIVATE)
    _drop_foreign_mounts(needed)
    if not os.path.ismount(linux.FUSE_CONNECTIONS):
        linux.mount("none", linux.FUSE_CONNECTIONS, "fusectl")
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the orphans
    print(os.readlink("/proc/self"), flush=True)
    while True:
        signal.pause()


def _stop_when_stdin_closes() -> None:
    os.read(0, 1)
    os.kill(os.getpid(), signal.SIGTERM)


def main(directory: Path, needed: list[Path]) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
    if stat.S_ISFIFO(os.fstat(0).st_mode):  # a thread cannot be started after the unshare
        threading.Thread(target=_stop_when_stdin_closes, daemon=True).start()
    linux.unshare(linux.NEW_PIDS)
    site = os.fork()
    if not site:
        _site([path.resolve() for path in (directory, Path.cwd(), Path(sys.prefix), Path(sys.base_prefix), *needed)])
    os.close(1)
    signal.sigwait(_STOP_SIGNALS)
    try:
        for record in directory.glob("node*/pid"):
            linux.kill_namespace(int(record.read_text()))
    finally:
        os.kill(site, signal.SIGKILL)
        os.waitpid(site, 0)
        linux.remove_cgroups(f"{directory.name}-")
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]), [Path(word) for word in sys.argv[2:]])
