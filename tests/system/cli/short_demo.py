"""A patch for the zygote: `keelfs demo` copies and compiles only a part of the checkout."""

from __future__ import annotations

from pathlib import Path

from keelfs.cli.commands import demo


def patch() -> None:
    part = Path(demo.__file__).parents[2] / "base"
    vars(demo)["source_files"] = lambda: (part, list(demo.files_below(part)))
