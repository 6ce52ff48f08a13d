"""A program that loses its set-id bits while it is being started gets no powers (fuseclient/kernel/programs.py).

The kernel has opened it and waits for its first bytes. Then somebody changes it: on another mount, or here with a descriptor
that is closed again before the kernel looks.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable

import pytest

from keelfs.fuseclient.kernel.mount import MountOptions
from keelfs.fuseclient.kernel.negotiation import DriverOptions
from tests.kit.waiting import wait_for
from tests.system.fuseclient.kernel.live_mount import LiveMount

pytestmark = pytest.mark.needs("fuse")

SOMEBODY = 4102


def start(folder: int) -> subprocess.Popen[str]:
    """Run the program as somebody who may not walk to the mount. By way of a shell: this process serves the mount, and would
    wait for its own child's exec."""
    command = f"exec /proc/self/fd/{folder}/program /proc/self/status"
    return subprocess.Popen(
        ["sh", "-c", command],
        stdout=subprocess.PIPE,
        text=True,
        user=SOMEBODY,
        group=SOMEBODY,
        extra_groups=[],
        pass_fds=[folder],
    )


def effective_uid(status: str) -> int:
    return int(next(line for line in status.splitlines() if line.startswith("Uid:")).split()[2])


@pytest.mark.parametrize("changed", [False, True], ids=["unchanged", "changed"])
def test_a_program_that_changes_while_it_starts_gets_no_powers(live: Callable[..., LiveMount], changed: bool) -> None:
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
    assert effective_uid(status) == (SOMEBODY if changed else 0)
