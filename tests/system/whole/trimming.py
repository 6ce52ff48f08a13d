"""Makes a server trim its changelog on request, as its limits would after days.

Small limits would also remove records that the mirror or the backups still need, at times that the test cannot know.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from jepsen import defects

#: A server obeys a file with one of these names in its changelog's directory at its next checkpoint, and then removes the file.
BEGIN_FILE, KEEP_LAST_FILE = _ORDERS = ("begin-file", "keep-last-file")
DIRECTORY: Final = "changelog"


def patch() -> None:
    from keelfs.metaserver.changelog.segments import Segments

    original = Segments.trim

    def trim(segments: Segments, bytes_max: int, before_ns: int) -> None:
        begin, keep_last = (Path(segments._directory, order) for order in _ORDERS)  # noqa: SLF001
        if begin.exists():
            segments.begin(segments.last)
            begin.unlink()
        if keep_last.exists():
            original(segments, 0, before_ns)
            keep_last.unlink()
        original(segments, bytes_max, before_ns)

    defects.patch(Segments, trim=trim)
