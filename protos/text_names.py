"""Names in public messages, where a text field such as `path` has a twin `raw_path` for names that are not UTF-8."""

from __future__ import annotations

from typing import Any


def read(message: Any, field: str) -> bytes:
    """Return the name in `field` or its raw twin. Raises ValueError if both are set and they disagree."""
    text: str = getattr(message, field)
    raw: bytes = getattr(message, f"raw_{field}")
    if text and raw and text != raw.decode(errors="replace"):
        raise ValueError(f"{field} and raw_{field} differ; set only one of them")
    return raw or text.encode()


def fields(field: str, name: bytes) -> dict[str, Any]:
    """The keyword arguments that put `name` into a message. The twin is set only if the name is not UTF-8."""
    try:
        return {field: name.decode()}
    except UnicodeDecodeError:
        return {field: name.decode(errors="replace"), f"raw_{field}": name}
