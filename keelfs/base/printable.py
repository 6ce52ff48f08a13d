"""Makes text from other machines safe to show: a terminal would obey the control characters in it."""

from __future__ import annotations

import os
import shlex


def plain(text: str, keep: str = "") -> str:
    """Escape all unprintable characters that are not in `keep`.

    This covers control characters, bidirectional overrides, and bytes that are not valid UTF-8.
    """
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() or char in keep else ascii(char)[1:-1] for char in text)


def quoted(word: object) -> str:
    """Return `word` as one word of a command that the user may paste into a shell. `plain` leaves the result as it is."""
    text = os.fsdecode(word) if isinstance(word, bytes | os.PathLike) else str(word)
    if isinstance(word, os.PathLike) and text.startswith("-"):
        text = f"./{text}"  # not an option
    if text.isprintable():
        return shlex.quote(text)
    escaped = (
        char if char.isprintable() and char not in "\\'" else "".join(f"\\{byte:03o}" for byte in os.fsencode(char))
        for char in text
    )
    return f"$'{''.join(escaped)}'"
