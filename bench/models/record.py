"""The last figures of each part, in `recorded.json`, which is committed. The tables and pictures in docs/ are made from it."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final

from bench.models import pictures
from bench.models.figures import Figure, table

FILE: Final = Path(__file__).with_name("recorded.json")
DOCS: Final = Path(__file__).resolve().parents[2] / "docs"
BEGIN: Final = "<!-- models: begin -->"
END: Final = "<!-- models: end -->"
#: The file of each picture, its title and its parts.
PICTURES: Final = {
    "models-group.svg": ("Many mounts read one model", ("group", "random", "load", "handover")),
    "models-mount.svg": ("One mount", ("warm", "cold", "checkpoint", "encrypted", "samples")),
}


def add(found: Mapping[str, Sequence[Figure]], conditions: str, file: Path = FILE, docs: Path = DOCS) -> None:
    """Replace the figures of these parts, and write tables and pictures. `conditions`: a sentence about the run."""
    recorded = json.loads(file.read_text()) if file.exists() else {}
    recorded |= {part: {"conditions": conditions, "figures": list(map(asdict, own))} for part, own in found.items()}
    file.write_text(json.dumps(recorded, indent=1) + "\n")
    sections = []
    for name, (title, wanted) in PICTURES.items():
        parts = [part for part in wanted if part in recorded]
        figures = [Figure(**one) for part in parts for one in recorded[part]["figures"]]
        (docs / name).write_text(pictures.draw(title, figures))
        runs: dict[str, list[str]] = {}
        for part in parts:
            runs.setdefault(recorded[part]["conditions"], []).append(f"`{part}`")
        notes = "\n".join(f"- {', '.join(names)}: {said}" for said, names in runs.items())
        sections.append(f"![{title}]({name})\n\n{table(figures)}\n\n{notes}\n")
    document = docs / "benchmarks.md"
    before, _, rest = document.read_text().partition(BEGIN)
    document.write_text(f"{before}{BEGIN}\n" + "\n".join(sections) + END + rest.partition(END)[2])
