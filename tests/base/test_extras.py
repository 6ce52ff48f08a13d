"""The error for a missing extra."""

from __future__ import annotations

from keelfs.base import extras


def test_the_advice_warns_that_uv_removes_the_extras_that_are_not_named() -> None:
    message = str(extras.missing("gateway"))
    assert "uv tool install '.[gateway]'" in message
    assert "extras that you already have" in message
