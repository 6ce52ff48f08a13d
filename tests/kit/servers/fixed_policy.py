"""A SyncPolicy that runs all syncs on the event loop, or all in the thread."""

from __future__ import annotations


class FixedPolicy:
    def __init__(self, *, inline: bool) -> None:
        self._inline = inline

    def inline(self, batch_bytes: int, *, idle: bool = False) -> bool:
        return self._inline

    def observe(self, seconds: float) -> None:
        pass
