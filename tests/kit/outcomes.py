"""The errno with which a call fails."""

from __future__ import annotations

from collections.abc import Callable

import pytest


def errno_of(call: Callable[..., object], *arguments: object) -> int | None:
    try:
        call(*arguments)
    except OSError as error:
        return error.errno
    return 0


def refused(call: Callable[[], object]) -> int:
    """The errno of a call that must fail."""
    try:
        call()
    except OSError as error:
        return error.errno or 0
    pytest.fail("it was not refused")
