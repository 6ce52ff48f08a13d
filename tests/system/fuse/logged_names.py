"""A mount that logs each notification about names that it queues for the kernel; see `Process.patch`."""

from __future__ import annotations

import sys
from collections.abc import Hashable, Iterable

from keelfs.fuseclient.kernel.notify import NameNotifier

MESSAGE = "queued a notification about names"


def patch() -> None:
    put = NameNotifier.put

    def log_and_put(self: NameNotifier, key: Hashable, messages: Iterable[bytes]) -> None:
        print(MESSAGE, file=sys.stderr, flush=True)
        put(self, key, messages)

    NameNotifier.put = log_and_put
