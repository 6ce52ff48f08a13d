"""Shows where a thread sleeps in the kernel."""

from __future__ import annotations

import re
from pathlib import Path

from tests.kit.needs import has


def wait_channel(thread: Path) -> str:
    """Return the function in which a thread sleeps, given its directory in /proc.

    The `wchan` of User-mode Linux is useless, so there the result has the innermost functions of the stack.
    """
    if has("system-calls"):
        return (thread / "wchan").read_text()
    if "\nState:\tR" in (thread / "status").read_text():
        return ""
    return (
        " ".join(re.findall(r"\] (\w+)", (thread / "stack").read_text()))
        .replace("on_page", "folio")
        .replace("lock_page", "folio")
    )
