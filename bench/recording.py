"""Benchmarks write their own tables into docs/benchmarks.md, each between its two markers."""

from __future__ import annotations

from pathlib import Path
from typing import Final

DOCUMENT: Final = Path(__file__).resolve().parents[1] / "docs" / "benchmarks.md"


def recorded(name: str, document: Path = DOCUMENT) -> str:
    """The text between `<!-- NAME: begin -->` and `<!-- NAME: end -->`."""
    begin, end = _markers(name)
    return document.read_text().partition(begin)[2].partition(end)[0].strip()


def record(name: str, text: str, document: Path = DOCUMENT) -> None:
    """Replace the text between these markers."""
    begin, end = _markers(name)
    before, _, rest = document.read_text().partition(begin)
    # Without the blank line, the site's Markdown reads the marker as a row of the last table.
    document.write_text(f"{before}{begin}\n{text}\n\n{end}{rest.partition(end)[2]}")


def _markers(name: str) -> tuple[str, str]:
    return f"<!-- {name}: begin -->", f"<!-- {name}: end -->"
