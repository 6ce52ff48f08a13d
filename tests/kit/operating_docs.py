"""Reads the tables of the documents for operators."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
TEXTS = [path.read_text() for path in sorted((DOCS / "reference").glob("*.md"))]
_CODE = re.compile(r"`([^`]+)`")


def section(title: str) -> str:
    """Return the text below a heading, up to the next heading of the same or a higher level.

    The heading must occur exactly once in all reference documents.
    """
    level = title.split(" ", 1)[0]
    matches = [rest for text in TEXTS for rest in text.split(f"\n{title}\n")[1:]]
    assert len(matches) == 1, f"{len(matches)} sections {title!r}"
    (rest,) = matches
    return re.split(rf"^#{{2,{len(level)}}} ", rest, maxsplit=1, flags=re.MULTILINE)[0]


def tables(text: str) -> list[list[list[str]]]:
    """Return each Markdown table as rows of cells, without its two header lines."""
    blocks = re.findall(r"(?:^\|.*\|$\n?)+", text, re.MULTILINE)
    return [[[cell.strip() for cell in line.strip("|").split(" |")] for line in block.splitlines()[2:]] for block in blocks]


def codes(cell: str) -> list[str]:
    """Return the `code spans` of a Markdown table cell."""
    return _CODE.findall(cell)


def documented(title: str, table: int = 0) -> list[str]:
    """Return the JSON keys in the first column of a section's table."""
    return [key for row in tables(section(title))[table] for key in codes(row[0])]
