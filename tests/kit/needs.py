"""What a test can need from the machine, and whether this machine allows it.

A test states its needs with `@pytest.mark.needs("fuse", "rsync")`. The kit and fixtures call `require` where they use a
privilege, so most tests need no mark. A need is a key of `_PROBES`, or else the name of a program.
The probes try the operation, because root in a container has only some of root's privileges.
"""

from __future__ import annotations

import functools
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from jepsen import disk, network
from keelfs.fuseclient.kernel.protocol import InitFlag
from keelfs.fuseclient.kernel.suid_probe import exec_checks_again
from tests.kit.async_io import has_io_uring
from tests.kit.repository import ROOT

#: If this variable is 1, an unmet need fails the test.
NO_SKIPS: Final = "KEELFS_TEST_NO_SKIPS"


def _succeeds(script: str) -> bool:
    return subprocess.run(["sh", "-ec", script], stdin=subprocess.DEVNULL, capture_output=True, check=False).returncode == 0


def _can_mount() -> bool:
    return _succeeds("unshare --mount --propagation private mount -t tmpfs probe /tmp")


def _offers(*, minor: int = 0, flag: int = 0) -> bool:
    """Return whether the kernel's FUSE_INIT has this version and flag."""
    from keelfs.admin.doctor.probes import machine  # slow to import

    offer = machine.fuse_offer(needed=True)
    return offer.minor >= minor and offer.flags & flag == flag


def _can_make_cgroups() -> bool:
    root = Path("/sys/fs/cgroup")
    return any(os.access(root / file, os.W_OK) for file in ("cgroup.subtree_control", "cpu/cgroup.procs"))


#: For each need, its description and its probe.
_PROBES: Final = {
    # fusermount3 is not enough: tests force unmounts, and use their mounts as other users.
    "fuse": ("FUSE mounts (root with CAP_SYS_ADMIN, and /dev/fuse)", lambda: _can_mount() and _succeeds(": </dev/fuse")),
    "namespaces": ("namespaces and tmpfs mounts (root with CAP_SYS_ADMIN)", _can_mount),
    "network": (
        "virtual networks (root with CAP_SYS_ADMIN and CAP_NET_ADMIN, ip, iptables)",
        lambda: not network.why_unavailable(),
    ),
    "disks": (
        "virtual disks (root with CAP_SYS_ADMIN, loop devices, mkfs.ext4)",
        lambda: _can_mount() and not disk.why_unavailable(),
    ),
    "cgroups": ("cgroups (root, and a writable /sys/fs/cgroup)", _can_make_cgroups),
    "kernel-stacks": ("kernel stacks (CAP_SYS_ADMIN outside user namespaces)", lambda: _succeeds("cat /proc/self/stack")),
    "system-calls": ("/proc/PID/syscall, which User-mode Linux lacks", Path("/proc/self/syscall").exists),
    "io-uring": ("io_uring", has_io_uring),
    "suid": ("a kernel with the fix for CVE-2024-43882", exec_checks_again),
    "fuse-7.34": ("FUSE 7.34", lambda: _offers(minor=34)),
    "fuse-tmpfile": ("FUSE_TMPFILE", lambda: _offers(minor=37)),
    "fuse-statx": ("FUSE_STATX", lambda: _offers(minor=39)),
    "fuse-prune": ("FUSE_NOTIFY_PRUNE", lambda: _offers(minor=45)),
    "fuse-groups": ("FUSE_CREATE_SUPP_GROUP", lambda: _offers(flag=InitFlag.CREATE_SUPP_GROUP)),
    "fuse-expiry": ("FUSE_HAS_EXPIRE_ONLY", lambda: _offers(flag=InitFlag.HAS_EXPIRE_ONLY)),
    "fuse-direct-mmap": ("FUSE_DIRECT_IO_ALLOW_MMAP", lambda: _offers(flag=InitFlag.DIRECT_IO_ALLOW_MMAP)),
    "fuse-passthrough": ("FUSE_PASSTHROUGH", lambda: _offers(flag=InitFlag.PASSTHROUGH)),
    "fuse-idmap": ("FUSE_ALLOW_IDMAP", lambda: _offers(flag=InitFlag.ALLOW_IDMAP)),
    "readable-clone": (
        "a clone and a Python that other users can read",
        lambda: _succeeds(
            shlex.join(["setpriv", "--reuid=65534", "--clear-groups", "env", sys.executable, "-Ic", "import keelfs"])
        ),
    ),
    "history": ("the history of the repository (a clone, not an archive)", (ROOT / ".git").exists),
    "other-users": ("to act for other users (root)", lambda: _succeeds("setpriv --reuid 65534 --clear-groups true")),
}


@functools.cache
def has(need: str) -> bool:
    """Return whether this machine meets a need."""
    return _PROBES[need][1]() if need in _PROBES else shutil.which(need) is not None


def require(*needs: str) -> None:
    """Skip the test unless this machine meets all these needs."""
    for need in needs:
        if not has(need):
            reason = f"needs {_PROBES[need][0]}" if need in _PROBES else f"needs the program {need}"
            if os.environ.get(NO_SKIPS) == "1":
                pytest.fail(f"this test {reason}; provide that, or unset {NO_SKIPS} to skip the test", pytrace=False)
            pytest.skip(reason)
