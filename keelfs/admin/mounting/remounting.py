"""`mount -o remount`: changes the options that the kernel alone enforces. The mount's process keeps its own."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from keelfs.base.console import say
from keelfs.base.errors import ClientError, failing_as
from keelfs.base.exit_codes import ExitCode
from keelfs.base.local_files import open_fd
from keelfs.base.mount_table import FS_TYPE, mounted_at
from keelfs.config.mounted import MountRecord
from keelfs.fuseclient.kernel import mount as kernel_mount
from keelfs.fuseclient.mount import OPTIONS

#: The options that any remount can turn on. `rw` also needs a process that was started for writing.
_CHANGEABLE: Final = frozenset(("ro", "nosuid", "dev", "nodev", "exec", "noexec", "symfollow", "nosymfollow"))
#: The table of mounts shows these by the absence of their opposites.
_IMPLIED: Final = ("suid", "dev", "async", "diratime", "strictatime")


def remount(path: str, options: Sequence[str]) -> None:
    """Apply these options to a mount, and keep its others. After `ro`, all changes are durable. Raises ClientError."""
    found = mounted_at(path)
    if found is None or found.fstype != FS_TYPE:
        raise ClientError(f"{path} is not a KeelFS mount", exit_code=ExitCode.USAGE)
    now: dict[str, Any] = dict(OPTIONS[one] for one in (*_IMPLIED, *found.options) if one in OPTIONS)
    last = {OPTIONS[one][0]: one for one in options if one in OPTIONS}.values()  # of `ro,rw`, the later one counts
    changes = [one for one in last if OPTIONS[one] not in now.items()]
    possible = _CHANGEABLE | {"rw"} if MountRecord(Path(path)).writes() else _CHANGEABLE
    if refused := [one for one in changes if one not in possible and (OPTIONS[one][0] in now or one == "dirsync")]:
        raise ClientError(f"a remount cannot turn on {', '.join(refused)} for {path}; unmount it, and mount it again")
    wanted = kernel_mount.MountOptions(**now | dict(OPTIONS[one] for one in changes))
    kernel_mount.remount(path, wanted)
    # No error, because mount(8) adds all options from fstab.
    unapplied = [one for one in options if one not in (*possible, *found.options) and (one in changes or one not in OPTIONS)]
    if unapplied:
        say(f"a remount does not change {', '.join(one.partition('=')[0] for one in unapplied)}")
    if wanted.read_only:  # also if it was before: an earlier remount may have been killed while it waited
        with failing_as(f"{path} is read-only now, but not all changes were stored"), open_fd(path, os.O_RDONLY) as fd:
            os.fsync(fd)
