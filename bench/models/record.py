"""The last figures of each part, in `recorded.json`, which is committed. The documents' tables are made from it."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final

from bench.models.figures import Figure, table
from bench.recording import record

FILE: Final = Path(__file__).with_name("recorded.json")
#: The title of each table, and its parts.
TABLES: Final = {
    "Many mounts read one model": ("group", "random", "load", "handover"),
    "One mount": ("warm", "cold", "checkpoint", "encrypted", "samples"),
}


def add(found: Mapping[str, Sequence[Figure]], conditions: str, file: Path = FILE, document: Path | None = None) -> None:
    """Replace the figures of these parts, and write the tables. `conditions`: a sentence about the run."""
    recorded = json.loads(file.read_text()) if file.exists() else {}
    recorded |= {part: {"conditions": conditions, "figures": list(map(asdict, own))} for part, own in found.items()}
    file.write_text(json.dumps(recorded, indent=1) + "\n")
    sections = []
    for title, wanted in TABLES.items():
        parts = [part for part in wanted if part in recorded]
        figures = [Figure(**one) for part in parts for one in recorded[part]["figures"]]
        runs: dict[str, list[str]] = {}
        for part in parts:
            runs.setdefault(recorded[part]["conditions"], []).append(f"`{part}`")
        notes = "\n".join(f"- {', '.join(names)}: {said}" for said, names in runs.items())
        sections.append(f"### {title}\n\n{table(figures)}\n\n{notes}")
    record("models", "\n\n".join(sections), document)
