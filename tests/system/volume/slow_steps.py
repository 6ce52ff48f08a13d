"""Runs `keelfs mount` with a delay in each step that other mounts must wait for.

Use this program as the prefix of a command (tests/kit/real/cluster.py). Each of these steps takes DELAY_S longer: dropping the
kernel's pages and names, acknowledging that, returning a leased directory, and sending the changes made under a lease. Code
that fails to wait for such a step then shows stale state.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from typing import Any, Final

from keelfs.cli.main import main
from keelfs.client.lease.held_directories import HeldDirectories
from keelfs.client.session import acknowledger
from keelfs.client.session.sender import RequestSender
from keelfs.fuseclient.kernel import notify
from tests.kit.waiting import let_pass

DELAY_S: Final = 0.02


def delay_thread(cls: type) -> None:
    """Delay each message that instances of `cls` write to the kernel from their own threads."""
    original_init = cls.__init__  # type: ignore[misc]

    def slow_init(self: Any, write: Callable[[bytes], Any], *rest: Any) -> None:
        def write_late(message: bytes) -> Any:
            let_pass(DELAY_S, "the injected delay")
            return write(message)

        original_init(self, write_late, *rest)

    cls.__init__ = slow_init  # type: ignore[misc]


def delay(cls: type, method: str) -> None:
    """Patch a method so that each call returns None at once and runs DELAY_S later, in the order of the calls."""
    run = getattr(cls, method)
    setattr(cls, method, lambda *arguments: asyncio.get_running_loop().call_later(DELAY_S, run, *arguments) and None)


if __name__ == "__main__":
    delay_thread(notify.PageDrops)
    delay_thread(notify.NameNotifier)
    delay(acknowledger.Acknowledger, "_report")
    delay(HeldDirectories, "recall")
    delay(RequestSender, "flush")
    words = sys.argv[1:]
    sys.argv = ["keelfs", *words[words.index("keelfs") + 1 :]]
    main()
