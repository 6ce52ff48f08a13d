"""Notifies the user when a command is blocked because its mount cannot reach the servers.

The check runs in a thread, because the command may block in any system call on the mount.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator, Sequence
from typing import Final

from keelfs.base.console import say
from keelfs.base.errors import ClientError

#: The first words of the commands that plain users run on a mount.
_ON_MOUNTS: Final = frozenset(("file", "find", "policy", "quota", "snapshot", "trash", "usage", "volume", "warmup", "watch"))
_POLL_INTERVAL_S: Final = 1.0


@contextlib.contextmanager
def reporting_outages(words: Sequence[str]) -> Iterator[None]:
    """Report each outage of the mounts that a command line names, while the block runs."""
    ended = threading.Event()
    if words and words[0] in _ON_MOUNTS and not any("://" in word for word in words):
        threading.Thread(target=_report_outages, args=(words, ended), name="outages", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _report_outages(words: Sequence[str], ended: threading.Event) -> None:
    """Report each volume that is unreachable in two consecutive polls.

    One poll is not enough, because a mount also reconnects briefly when its volume's settings change.
    """
    reported, previous = set[str](), set[str]()
    while not ended.wait(_POLL_INTERVAL_S):
        volumes = {volume for word in {os.curdir, *words[1:16]} for volume in _unreachable_at(word)}
        for volume in sorted((volumes & previous) - reported):
            say(f"the mount cannot reach the servers of volume {volume}; commands on it wait until they are back")
        reported, previous = volumes & previous, volumes


def _unreachable_at(word: str) -> list[str]:
    from keelfs.client.commands.attributes import UNREACHABLE  # lazy import: `keelfs --version` does not need these
    from keelfs.config.target import located, mount_of

    with contextlib.suppress(OSError, ClientError):
        if (mount := mount_of(located(os.path.abspath(word), enters_volumes=False))) is not None:
            return os.fsdecode(os.getxattr(mount.mountpoint, UNREACHABLE)).split()
    return []
