"""What signals mean to a mount (docs/reference/commands.md).

A terminal or a job's scheduler signals every process that it has started, a mount included. A signal that killed the mount
would lose the files that programs have closed and that are not stored yet.
"""

from __future__ import annotations

import signal
from typing import Final

#: Between the processes of one mount. No scheduler or terminal sends it.
OWN_SIGNAL: Final = signal.SIGRTMIN
#: These tell a job that its time is nearly over, and it will write a last checkpoint.
_WARNINGS: Final = (signal.SIGUSR1, signal.SIGUSR2)


def ignore_warnings() -> None:
    """Have this process, and those that it starts, outlast a scheduler's warning."""
    for number in _WARNINGS:
        signal.signal(number, signal.SIG_IGN)


def stopping() -> tuple[signal.Signals, ...]:
    """The signals on which a mount unmounts, stores its data and exits. Under nohup(1), a hangup is not among them."""
    hangup = () if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else (signal.SIGHUP,)
    return (signal.SIGTERM, signal.SIGINT, *hangup)
