"""Repeats a blocking call of a command while its failure may be temporary."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode

T = TypeVar("T")


def patiently(call: Callable[[], T], limit_s: float, *, errno: int = 0, tell: Callable[[ClientError], None] | None = None) -> T:
    """Repeat an idempotent call every second while the cluster is unavailable, or else while it refuses with `errno`."""
    until_s = time.monotonic() + limit_s
    while True:
        try:
            return call()
        except ClientError as error:
            may_pass = error.errno == errno if errno else error.exit_code == ExitCode.UNAVAILABLE
            if not may_pass or time.monotonic() > until_s:
                raise
            if tell is not None:
                tell(error)
        time.sleep(1)
