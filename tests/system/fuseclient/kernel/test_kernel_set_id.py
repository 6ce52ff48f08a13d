"""A program that loses its set-id bits while it is being started gets no privileges (fuseclient/kernel/programs.py).

The kernel has opened the program and is waiting for its first bytes when the file changes. The change can come from another
mount, or from a local descriptor that is closed again before the kernel checks for writers.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable

import pytest

from keelfs.fuseclient.kernel.mount import MountOptions
from keelfs.fuseclient.kernel.negotiation import DriverOptions
from keelfs.fuseclient.kernel.suid_probe import exec_checks_again
from tests.kit.waiting import wait_for
from tests.system.fuseclient.kernel.live_mount import LiveMount

pytestmark = pytest.mark.needs("fuse")

PLAIN_USER = 4102


def start(folder: int) -> subprocess.Popen[str]:
    """Start the program as a plain user. It uses the descriptor `folder`, because it cannot traverse the path to the mount.

    A shell makes the exec. Otherwise this process, which serves the mount, would block until its own child's exec returned.
    """
    command = f"exec /proc/self/fd/{folder}/program /proc/self/status"
    return subprocess.Popen(
        ["sh", "-c", command],
        stdout=subprocess.PIPE,
        text=True,
        user=PLAIN_USER,
        group=PLAIN_USER,
        extra_groups=[],
        pass_fds=[folder],
    )


def effective_uid(status: str) -> int:
    return int(next(line for line in status.splitlines() if line.startswith("Uid:")).split()[2])


@pytest.mark.parametrize("changed", [False, True], ids=["unchanged", "changed"])
def test_a_program_whose_setuid_bit_is_cleared_during_exec_gets_no_privileges(
    live: Callable[..., LiveMount], changed: bool
) -> None:
    mnt = live(options=DriverOptions(suid=True), mount_options=MountOptions(nosuid=False))
    program = mnt.path / "program"
    with open("/usr/bin/cat", "rb") as cat:
        program.write_bytes(cat.read())
    program.chmod(0o4755)
    node = mnt.toy.nodes[program.stat().st_ino]
    node.xattrs[b"user.mode"] = b"hang"

    def change() -> None:
        node.mode &= ~0o6000
        mnt.toy.touch(node)

    folder = os.open(mnt.path, os.O_RDONLY)
    try:
        child = start(folder)
        wait_for(lambda: mnt.toy.hanging, "the kernel to read the program")
        if changed:
            mnt.on_loop(change)
        del node.xattrs[b"user.mode"]
        mnt.on_loop(mnt.toy.unhang)
        status, _ = child.communicate(timeout=60)
    finally:
        os.close(folder)
    if not changed:
        assert effective_uid(status) == 0
    elif exec_checks_again():  # otherwise either side may win the race, and `keelfs mount` refuses the option
        assert effective_uid(status) == PLAIN_USER
