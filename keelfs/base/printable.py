"""Makes text from other machines safe to show: a terminal would obey the control characters in it."""

from __future__ import annotations


def plain(text: str, keep: str = "") -> str:
    """Escape all unprintable characters that are not in `keep`.

    This covers control characters, bidirectional overrides, and bytes that are not valid UTF-8.
    """
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() or char in keep else ascii(char)[1:-1] for char in text)
