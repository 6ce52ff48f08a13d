"""Builds mdload.c, which runs metadata operations from many threads."""

from __future__ import annotations

from pathlib import Path

from bench.programs import run


def build(home: Path) -> Path:
    """Compile mdload."""
    program = home / "mdload"
    source = Path(__file__).with_name("mdload.c")
    if not program.exists() or program.stat().st_mtime < source.stat().st_mtime:
        run(["gcc", "-O2", "-Wall", "-o", str(program), str(source), "-lpthread"])
    return program
