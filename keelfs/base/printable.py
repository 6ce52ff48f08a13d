"""Makes text from other machines safe to show: a terminal would obey the control characters in it."""

from __future__ import annotations


def plain(text: str, keep: str = "") -> str:
    """Escape everything unprintable except the characters in `keep`: control characters, changes of the writing direction, and
    bytes that are not UTF-8."""
    if text.isprintable():
        return text
    return "".join(one if one.isprintable() or one in keep else ascii(one)[1:-1] for one in text)
