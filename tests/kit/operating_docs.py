"""Reads the tables of the documents for operators."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
TEXTS = [path.read_text() for path in sorted((DOCS / "reference").glob("*.md"))]
_CODE = re.compile(r"`([^`]+)`")


def section(title: str) -> str:
    """What stands below a heading, up to the next one of its level or above. Only one document may have it, once."""
    level = title.split(" ", 1)[0]
    found = [rest for text in TEXTS for rest in text.split(f"\n{title}\n")[1:]]
    assert len(found) == 1, f"{len(found)} sections {title!r}"
    (rest,) = found
    return re.split(rf"^#{{2,{len(level)}}} ", rest, maxsplit=1, flags=re.MULTILINE)[0]


def tables(text: str) -> list[list[list[str]]]:
    """Every table as rows of cells, without its two head lines."""
    blocks = re.findall(r"(?:^\|.*\|$\n?)+", text, re.MULTILINE)
    return [[[cell.strip() for cell in line.strip("|").split(" |")] for line in block.splitlines()[2:]] for block in blocks]


def codes(cell: str) -> list[str]:
    return _CODE.findall(cell)


def documented(title: str, table: int = 0) -> list[str]:
    """The keys that a JSON table names."""
    return [key for row in tables(section(title))[table] for key in codes(row[0])]
